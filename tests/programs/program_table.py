"""What ``--ddp`` does with each program. docs/how-to/supported-programs.md says the same, which a test checks."""

from __future__ import annotations

from typing import NamedTuple

MIN_BALANCED = 17
TOLERANCE_FRAC = 1e-4
"""Of the distance that training moves the parameters, and of a metric's largest value."""


class Program(NamedTuple):
    name: str
    """Its driver is ``drivers/train_NAME.py``."""
    title: str
    library: str
    how: str
    """What moves: ``micro-batches``, ``rows`` or ``nothing``."""
    logs: str
    """What the log must say; the modules whose rows move, or the reason why nothing does."""
    tolerance_frac: float = TOLERANCE_FRAC
    """Larger in 16 bits, whose rounding depends on the split of a batch and on the kernel."""


MOVED = ("micro-batches", "balancing whole micro-batches")
ROWS = ("rows", "balancing behind forward")

PROGRAMS = [
    Program("trl_sft", "TRL SFT", "trl", *MOVED),
    Program("trl_bf16", "TRL SFT, bf16", "trl", *MOVED, tolerance_frac=1e-2),
    Program("trl_dpo", "TRL DPO", "trl", *MOVED),
    Program("trl_reward", "TRL Reward", "trl", *MOVED),
    Program("trl_grpo", "TRL GRPO", "trl", "nothing", "feeds the gradient, so all workers need the same number"),
    Program("trainer_streaming", "Trainer, streaming", "transformers", *MOVED),
    Program("trainer_compiled", "Trainer, compiled", "transformers", *ROWS),
    Program("sentence_transformers", "Sentence Transformers", "sentence-transformers", *MOVED),
    Program("timm", "timm", "timm", *ROWS),
    Program("resnet_scaler", "ResNet, fp16", "timm", *ROWS, tolerance_frac=4e-3),
    Program("diffusers", "Diffusers", "diffusers", *ROWS),
    Program(
        "ultralytics", "Ultralytics", "ultralytics", "nothing", "cannot tell how the loss is reduced over the batch"
    ),
    Program("geometric", "PyTorch Geometric", "torch-geometric", *ROWS),
    Program("monai", "MONAI", "monai", *ROWS),
    Program("speechbrain", "SpeechBrain", "speechbrain", *ROWS),
    Program("mace", "MACE", "mace-torch", "nothing", "cannot tell how the loss is reduced over the batch"),
    Program("torchdata", "torchdata", "torchdata", *ROWS),
    Program("webdataset", "WebDataset", "webdataset", *ROWS),
    Program("lightning", "Lightning", "lightning", *ROWS),
    Program("fabric", "Fabric", "lightning", *ROWS),
    Program("fsdp2", "FSDP2", "torch", *ROWS),
    Program("clip", "CLIP", "transformers", *ROWS),
    Program("dino", "DINO", "torch", *ROWS),
    Program("translation", "Translation", "transformers", *ROWS),
    Program("ner", "Named entities", "transformers", *ROWS),
    Program("multiple_choice", "Multiple choice", "accelerate", *ROWS),
    Program("question_answering", "Question answering", "accelerate", *ROWS),
]
