"""What ``--ddp`` does with each program. docs/how-to/supported-programs.md says the same, which a test checks."""

from __future__ import annotations

from typing import NamedTuple

MIN_BALANCED = 17
TOLERANCE_FRAC = 1e-4
"""Of the distance that training moves the parameters."""


class Program(NamedTuple):
    name: str
    """Its driver is ``drivers/train_NAME.py``."""
    title: str
    library: str
    how: str
    """``micro-batches``, ``batch sizes`` or ``even``."""
    logs: str
    """What the log must say; for an even program, the reason."""
    tolerance_frac: float = TOLERANCE_FRAC
    """Larger in 16 bits, whose rounding depends on the split of a batch and on the kernel."""


MOVED = ("micro-batches", "balancing whole micro-batches")
CUT = ("batch sizes", "balancing the loader of")

PROGRAMS = [
    Program("trl_sft", "TRL SFT", "trl", *MOVED),
    Program("trl_bf16", "TRL SFT, bf16", "trl", *MOVED, tolerance_frac=1e-2),
    Program("trl_dpo", "TRL DPO", "trl", *MOVED),
    Program("trl_reward", "TRL Reward", "trl", *MOVED),
    Program("trl_grpo", "TRL GRPO", "trl", "nothing", "feeds the gradient, so all workers need the same number"),
    Program("trainer_streaming", "Trainer, streaming", "transformers", *MOVED),
    Program("trainer_compiled", "Trainer, compiled", "transformers", *CUT),
    Program("sentence_transformers", "Sentence Transformers", "sentence-transformers", *MOVED),
    Program("timm", "timm", "timm", *CUT),
    Program("resnet_scaler", "ResNet, fp16", "timm", *CUT, tolerance_frac=4e-3),
    Program("diffusers", "Diffusers", "diffusers", *CUT),
    Program(
        "ultralytics", "Ultralytics", "ultralytics", "nothing", "cannot tell how the loss is reduced over the batch"
    ),
    Program("geometric", "PyTorch Geometric", "torch-geometric", *CUT),
    Program("monai", "MONAI", "monai", *CUT),
    Program("speechbrain", "SpeechBrain", "speechbrain", *CUT),
    Program("mace", "MACE", "mace-torch", "nothing", "cannot tell how the loss is reduced over the batch"),
    Program("torchdata", "torchdata", "torchdata", *CUT),
    Program("webdataset", "WebDataset", "webdataset", *CUT),
    Program("lightning", "Lightning", "lightning", *CUT),
    Program("fabric", "Fabric", "lightning", *CUT),
    Program("fsdp2", "FSDP2", "torch", *CUT),
]
