"""Fine-tunes distilgpt2 with ``Trainer`` on a text file, as torchrun would run it. It knows nothing of hpcps.

The second worker's device is emulated: each of its transformer passes takes `SLOWDOWN` times its real CPU time.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments

MODEL = "distilbert/distilgpt2"
BLOCK, BATCH, NUM_STEPS, NUM_VALIDATION = 16, 8, 36, 128
SLOWDOWN = 3.0


class Clock(TrainerCallback):
    """Notes when each step ends."""

    def __init__(self) -> None:
        self.ends_s: list[float] = []

    def on_step_end(self, *_: object, **__: object) -> None:
        self.ends_s.append(time.monotonic())


def slow_down(model: torch.nn.Module) -> None:
    """Sleep before the last gradients of each training batch, in proportion to the CPU time that it has taken."""
    began_s = 0.0

    def begin(*_: object) -> None:
        nonlocal began_s
        began_s = time.thread_time()

    model.register_forward_pre_hook(begin)
    model.transformer.wpe.weight.register_hook(lambda _: time.sleep((SLOWDOWN - 1) * (time.thread_time() - began_s)))


def main() -> None:
    text, out = Path(sys.argv[1]).read_text(encoding="utf-8"), Path(sys.argv[2])
    torch.set_num_threads(1)
    arguments = TrainingArguments(
        str(out),
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        max_steps=NUM_STEPS,
        save_strategy="no",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text[:200_000], verbose=False)["input_ids"])
    blocks = [{"input_ids": block, "labels": block} for block in tokens.split(BLOCK)[:-1]]
    model, clock = AutoModelForCausalLM.from_pretrained(MODEL), Clock()
    if arguments.process_index == 1:
        slow_down(model)
    trainer = Trainer(model=model, args=arguments, train_dataset=blocks[:-NUM_VALIDATION], callbacks=[clock])
    trainer.train()
    loss = trainer.evaluate(blocks[-NUM_VALIDATION:])["eval_loss"]
    if arguments.process_index == 0:
        (out / "result.json").write_text(json.dumps({"ends_s": clock.ends_s, "loss": loss, "batch": 2 * BATCH}))


if __name__ == "__main__":
    main()
