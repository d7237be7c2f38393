"""Traces the operators of a batch, and follows its samples through them."""
