"""Weights each worker's loss, so that unequal batch sizes give the gradient of the global batch."""
