"""Finds out how a loss was reduced over its batch, and so how uneven batches must be weighted."""
