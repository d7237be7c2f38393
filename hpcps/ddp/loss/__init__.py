"""Weights each worker's loss, so that unequal batch sizes give the gradient of the global batch.

DDP averages the ranks' gradients equally. Without weights, a sample in a small batch would count more than others.
"""
