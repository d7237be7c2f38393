"""Adapters that balance a DDP, accelerate, ``Trainer`` or Lightning script without patching torch.

Under ``hpcps launch``, importing an adapter joins the job: servers stop there, and workers get torchrun's environment.
Under any other launcher the adapters change nothing, so the script still runs with torchrun.
"""
