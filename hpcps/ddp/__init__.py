"""Runs scripts that were written for ``DistributedDataParallel``: the core of ``--ddp`` and of `hpcps.integrations`.

Under torchrun, every step waits for the slowest worker. hpcps keeps the samples of each step, and gives faster workers
more of them. That is not correct for every script, so the first steps run as under torchrun while hpcps checks them.

    session.py   start here: receives the script's forward and backward passes, and calls the packages below
    startup/     joins the job and installs the patches
    balancing/   measures speeds, and agrees on a *partition*: the local batch size of every worker
    data/        splits each global batch by that partition; a batch is *uneven* if it is not torchrun's
    loss/        weights the losses of uneven batches, so that the gradient is unchanged
    micro/       the alternative for gradient accumulation: reassigns whole micro-batches, which need no weights
    gradients/   averages the gradients
    checks/      notices a script that reacts to its batch size in a way that the first steps did not show
    hybrid/      local steps and merges for sync groups
"""
