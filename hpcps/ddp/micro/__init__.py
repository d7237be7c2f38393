"""Reassigns whole micro-batches between the workers of a DDP script that accumulates gradients.

Each worker draws its micro-batches from its own loader, as under torchrun. The gradient of a step is their sum wherever
they run, so neither the sampler nor the form of the loss matters.

    trainer_loop.py, own_loop.py, accelerate_loop.py   the loops; only known trainers need no opt-in
    steps.py, running.py                               run one optimizer step
    assignment.py, packing.py                          who runs which batch, and its transfer
    trl_metrics.py                                     what TRL gathers in every micro-batch
"""
