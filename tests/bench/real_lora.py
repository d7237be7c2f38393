"""LoRA fine-tuning of a small Llama by TRL's SFTTrainer on WikiText-2's paragraphs, 8 of them per rank and step.

BATCH is the size of a micro-batch, STREAM makes the dataset iterable, SAMPLING is transformers' sampling strategy, and
RIVAL names a Python file that runs first.
"""

from __future__ import annotations

import real_device  # isort: skip

import gzip
import importlib
import os
import statistics
import sys
import time
import zlib
from pathlib import Path

import datasets
import peft
import tokenizers
import torch
import transformers
import trl

VOCABULARY = 1024
MIN_WORDS = 16
STEP_SAMPLES = 8
BATCH = int(os.environ.get("BATCH", "1"))


class Timer(transformers.TrainerCallback):
    def __init__(self, model: torch.nn.Module) -> None:
        self._num_samples = 0
        model.get_input_embeddings().register_forward_pre_hook(self._count)

    def on_train_begin(self, *_: object, **__: object) -> None:
        self.clock = real_device.Clock()

    def on_step_end(self, *_: object, **__: object) -> None:
        self.clock.end_step(self._num_samples)
        self._num_samples = 0

    def _count(self, _: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        self._num_samples += len(inputs[0]) * (not torch._C._len_torch_dispatch_stack())  # not in a test of the module


def read_texts() -> datasets.Dataset | datasets.IterableDataset:
    with gzip.open(real_device.DATA / "text" / "wikitext-2.valid.txt.gz") as lines:
        texts = [words for words in map(bytes.split, lines) if len(words) >= MIN_WORDS]
    tokens = [[1 + zlib.crc32(word) % (VOCABULARY - 1) for word in words] for words in texts]
    dataset = datasets.Dataset.from_dict({"input_ids": tokens})
    return dataset.to_iterable_dataset() if os.environ.get("STREAM") else dataset


def make_trainer(out: Path) -> trl.SFTTrainer:
    texts = read_texts()
    only_end = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0}, "end"))
    transformers.set_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=384, intermediate_size=1280, num_hidden_layers=2, num_attention_heads=6
    )
    arguments = trl.SFTConfig(
        str(out / "trainer"),
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=STEP_SAMPLES // BATCH,
        train_sampling_strategy=os.environ.get("SAMPLING", "random"),
        max_steps=int(os.environ.get("STEPS", "45")),
        learning_rate=1e-3,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    return trl.SFTTrainer(
        transformers.LlamaForCausalLM(config),
        arguments,
        train_dataset=texts,
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=only_end, eos_token="end", pad_token="end"
        ),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM"),
    )


def measure_s_star(model: torch.nn.Module) -> float:
    """Return the ideal speedup, from both workers' times for the same batch of a usual length."""
    tokens = torch.randint(1, VOCABULARY, (BATCH, 128))
    times_s = []
    for _ in range(max(5, 24 // BATCH)):
        torch.distributed.barrier()
        began_s = time.monotonic()
        model(input_ids=tokens, labels=tokens).loss.backward()
        times_s.append(time.monotonic() - began_s)
    speeds = [0.0, 0.0]
    torch.distributed.all_gather_object(speeds, 1 / statistics.median(times_s))
    return statistics.fmean(speeds) / min(speeds)


if rival := os.environ.get("RIVAL"):
    sys.path.insert(0, str(Path(rival).parent))
    importlib.import_module(Path(rival).stem)
trainer = make_trainer(Path(os.environ["RESULT"]).parent)
timer = Timer(trainer.model)
trainer.add_callback(timer)
trainer.train()
trained = [param.detach().flatten() for param in trainer.model.parameters() if param.requires_grad]
timer.clock.save(parameters=torch.cat(trained).tolist(), s_star=measure_s_star(trainer.model))
torch.distributed.destroy_process_group()  # otherwise a thread of gloo may abort the process at its exit
