"""Splits torchrun's global batches into local batches of the agreed sizes."""
