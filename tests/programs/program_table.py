"""What ``--ddp`` does with each program. docs/how-to/supported-programs.md says the same, which a test checks."""

from __future__ import annotations

from typing import NamedTuple

MIN_BALANCED = 25
TOLERANCE_FRAC = 1e-4
"""Of the distance that training moves the parameters, and of a metric's largest value."""


class Program(NamedTuple):
    name: str
    """Its driver is ``drivers/train_NAME.py``."""
    title: str
    library: str
    how: str
    """What moves: ``micro-batches``, ``rows``, or ``nothing`` if the work of the model's trunk stays in place."""
    logs: str
    """What the log must say; the modules whose rows move, or the reason why nothing does."""
    tolerance_frac: float = TOLERANCE_FRAC
    """Larger in 16 bits, whose rounding depends on the split of a batch and on the kernel."""


MOVED = ("micro-batches", "balancing whole micro-batches")


def rows_of(modules: str) -> tuple[str, str]:
    return "rows", f"faster workers compute rows of {modules}"


PROGRAMS = [
    Program("trl_sft", "TRL SFT", "trl", *MOVED),
    Program("trl_bf16", "TRL SFT, bf16", "trl", *MOVED, tolerance_frac=1e-2),
    Program("trl_dpo", "TRL DPO", "trl", *MOVED),
    Program("trl_reward", "TRL Reward", "trl", *MOVED),
    Program("trl_grpo", "TRL GRPO", "trl", *rows_of("model (LlamaModel)")),
    Program("trainer_streaming", "Trainer, streaming", "transformers", *MOVED),
    Program("trainer_compiled", "Trainer, compiled", "transformers", *rows_of("model (LlamaModel), lm_head")),
    Program("sentence_transformers", "Sentence Transformers", "sentence-transformers", *MOVED),
    Program("timm", "timm", "timm", *rows_of("VisionTransformer")),
    Program("resnet_scaler", "ResNet, fp16", "timm", *rows_of("ResNet"), tolerance_frac=4e-3),
    Program("diffusers", "Diffusers", "diffusers", *rows_of("UNet2DModel")),
    Program("ultralytics", "Ultralytics", "ultralytics", *rows_of("model.0 (Conv), model.1 (Conv)")),
    Program("geometric", "PyTorch Geometric", "torch-geometric", "nothing", "(GCNConv) fails for a part of its batch"),
    Program("monai", "MONAI", "monai", *rows_of("UNet")),
    Program("speechbrain", "SpeechBrain", "speechbrain", *rows_of("Sequential, Linear")),
    Program("mace", "MACE", "mace-torch", "nothing", "EmbeddingBlock) has a TorchScript layer"),
    Program("torchdata", "torchdata", "torchdata", *rows_of("Sequential")),
    Program("webdataset", "WebDataset", "webdataset", *rows_of("Sequential")),
    Program("lightning", "Lightning", "lightning", *rows_of("net (Sequential)")),
    Program("fabric", "Fabric", "lightning", *rows_of("Sequential")),
    Program("fsdp2", "FSDP2", "torch", *rows_of("FSDPSequential")),
    Program("clip", "CLIP", "transformers", *rows_of("vision_model (CLIPVisionModel)")),
    Program("dino", "DINO", "torch", *rows_of("backbone (Sequential), head")),
    Program("translation", "Translation", "transformers", *rows_of("encoder (T5Stack), decoder (T5Stack), lm_head")),
    Program("ner", "Named entities", "transformers", *rows_of("bert (BertModel)")),
    Program("multiple_choice", "Multiple choice", "accelerate", *rows_of("bert (BertModel)")),
    Program("question_answering", "Question answering", "accelerate", *rows_of("bert (BertModel)")),
]
