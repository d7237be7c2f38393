"""What ``--ddp`` does with each program. docs/how-to/supported-programs.md says the same, which a test checks."""

from __future__ import annotations

from typing import NamedTuple

MIN_BALANCED = 14


class Program(NamedTuple):
    name: str
    """Its driver is ``drivers/train_NAME.py``."""
    title: str
    library: str
    how: str
    """``micro-batches``, ``batch sizes`` or ``even``."""
    logs: str
    """What the log must say; for an even program, the reason."""


MOVED = ("micro-batches", "balancing whole micro-batches")
CUT = ("batch sizes", "balancing the loader of")

PROGRAMS = [
    Program("trl_sft", "TRL SFT", "trl", *MOVED),
    Program("trl_dpo", "TRL DPO", "trl", *MOVED),
    Program("trl_reward", "TRL Reward", "trl", *MOVED),
    Program("trl_grpo", "TRL GRPO", "trl", "even", "the result of a collective feeds the gradient"),
    Program("trainer_streaming", "Trainer, streaming", "transformers", *MOVED),
    Program("trainer_compiled", "Trainer, compiled", "transformers", *CUT),
    Program("sentence_transformers", "Sentence Transformers", "sentence-transformers", *MOVED),
    Program("timm", "timm", "timm", *CUT),
    Program("diffusers", "Diffusers", "diffusers", *CUT),
    Program("ultralytics", "Ultralytics", "ultralytics", "even", "cannot tell how the loss is reduced over the batch"),
    Program("geometric", "PyTorch Geometric", "torch-geometric", *CUT),
    Program("torchdata", "torchdata", "torchdata", *CUT),
    Program("webdataset", "WebDataset", "webdataset", *CUT),
    Program("lightning", "Lightning", "lightning", *CUT),
    Program("fabric", "Fabric", "lightning", *CUT),
    Program("fsdp2", "FSDP2", "torch", *CUT),
]
