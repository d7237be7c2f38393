"""Runs scripts that were written for ``DistributedDataParallel``: the core of ``--ddp`` and of `hpcps.integrations`.

Under torchrun, every step waits for the slowest worker. hpcps leaves the script its batches, and lets faster workers
compute parts of them.

    session.py   start here: receives the script's forward and backward passes, and calls the packages below
    startup/     joins the job and installs the patches
    balancing/   measures speeds, and agrees on how many samples each worker computes
    rows/        moves rows of a batch to faster workers, behind ``forward``
    micro/       the alternative for gradient accumulation: reassigns whole micro-batches
    mail.py      the messages between two workers, for both
    gradients/   averages the gradients
    hybrid/      local steps and merges for sync groups
"""
