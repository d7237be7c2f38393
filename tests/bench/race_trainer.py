"""The race's model in an unchanged ``Trainer`` script, with the arguments that DDP with accumulation would have."""

from __future__ import annotations

import os
import socket
import sys
import time
from pathlib import Path

import torch
from race_courses import COURSES, TAIL_STEPS
from race_rank import BUCKET_MB, Network, make_optimizer, make_samples, write_worker
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(Network):
    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(inputs)} if self.training else super().forward(inputs)


class Clock(TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        # The samples that it has drawn: a count in the model would keep the micro-batches on their workers.
        steps.append((time.monotonic(), course.batch // len(course.speeds)))


course, out, steps = COURSES[sys.argv[1]], Path(sys.argv[2]), []
torch.set_num_threads(1)
os.environ["GLOO_SOCKET_IFNAME"] = "eth0" if socket.gethostname().startswith("hpcps-") else "lo"
arguments = TrainingArguments(
    str(out / "trainer"),
    use_cpu=True,
    ddp_backend="gloo",
    ddp_find_unused_parameters=False,
    ddp_bucket_cap_mb=BUCKET_MB,
    per_device_train_batch_size=course.micro_batch,
    gradient_accumulation_steps=course.batch // course.micro_batch // len(course.speeds),
    num_train_epochs=1,
    lr_scheduler_type="constant",
    save_strategy="no",
    disable_tqdm=True,
    report_to=[],
)
model = Model(course, arguments.process_index)
samples = [{"inputs": each} for each in make_samples(course, course.warmup_steps + course.measured_steps + TAIL_STEPS)]
optimizers = make_optimizer(model), None
Trainer(model=model, args=arguments, train_dataset=samples, optimizers=optimizers, callbacks=[Clock()]).train()
write_worker(out / f"worker-{arguments.process_index}.json", course, model, steps)
