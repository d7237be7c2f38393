"""Reassigns whole micro-batches between the workers of a DDP script that accumulates gradients.

Each worker draws its micro-batches from its own loader, as under torchrun. The gradient of a step is their sum wherever
they run, so neither the sampler nor the form of the loss matters. ``steps.py`` is the entry.
"""
