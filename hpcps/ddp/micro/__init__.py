"""Reassigns whole micro-batches between the workers of a DDP script that accumulates gradients.

Each worker draws its micro-batches from its own loader, as under torchrun. The gradient of a step is their sum wherever
they run, so neither the sampler nor the form of the loss matters.

    trainer_loop.py             the loop of known trainers, which need no opt-in, and what they log
    steps.py                    runs one optimizer step, also for the loops that opt in
    assignment.py, packing.py   who runs which batch, and its transfer
"""
