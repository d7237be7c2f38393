"""Sums gradients over a sync group during backward."""
