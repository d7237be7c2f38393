"""Runs scripts that were written for ``DistributedDataParallel``: the core of ``--ddp`` and of `hpcps.integrations`."""
