"""Adapters that balance a DDP, accelerate, ``Trainer`` or Lightning script which is started without ``--ddp``.

Under ``hpcps launch``, importing an adapter joins the job: servers stop there, and workers get torchrun's environment
and the patches of ``--ddp`` for models and their passes.
Under any other launcher the adapters change nothing, so the script still runs with torchrun.
"""
