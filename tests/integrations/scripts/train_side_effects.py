"""Unchanged loops that accumulate single samples, and do something else between their micro-batches."""

import os

import common
import lightning
import torch
import transformers
from accelerate import Accelerator
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset

NUM_ACCUMULATED = 4
DATA = Subset(common.make_dataset(), range(80))
LARGE = common.make_dataset()
results = {}
QUIET_TRAINER = {"use_cpu": True, "ddp_backend": "gloo", "save_strategy": "no", "disable_tqdm": True, "report_to": []}


def in_batch_negatives(outputs):
    return cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


def coupled_with_accelerate(name):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3)
    model = common.make_model()
    model, optimizer, loader = accelerator.prepare(model, common.make_optimizer(model), DataLoader(LARGE, 4))
    for x, _ in loader:
        with accelerator.accumulate(model):
            accelerator.backward(in_batch_negatives(model(x)))
            optimizer.step()
            optimizer.zero_grad()
    results[name] = common.flat(model)


def averaging(name, *, in_each_iteration):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=NUM_ACCUMULATED)
    model = common.make_model()
    average = common.flat(model)
    model, optimizer, loader = accelerator.prepare(model, common.make_optimizer(model), DataLoader(DATA))
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        if in_each_iteration:
            _ = average.lerp_(common.flat(model), 0.1)
        if accelerator.sync_gradients:
            average.lerp_(common.flat(model), 0.1)
    results[name] = average


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = common.make_model()

    def forward(self, x, labels):
        return {"loss": cross_entropy(self.layers(x), labels)}


class Encoder(Classifier):
    def forward(self, x, labels):
        return {"loss": in_batch_negatives(self.layers(x))}


class GradientNorms(transformers.TrainerCallback):
    def __init__(self):
        self.norms = []

    def on_substep_end(self, args, state, control, model, **kwargs):
        self.norms.append(next(model.parameters()).grad.norm().item())


def with_substep_callback(name):
    options = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": NUM_ACCUMULATED, "max_steps": 6}
    arguments = transformers.TrainingArguments(name, **options, **QUIET_TRAINER)
    callback = GradientNorms()
    rows = [{"x": x, "labels": y} for x, y in DATA]
    transformers.Trainer(Classifier(), arguments, train_dataset=rows, callbacks=[callback]).train()
    results[name] = torch.tensor(callback.norms)


def coupled_with_trainer(name):
    options = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 3, "max_steps": 12, "optim": "sgd"}
    model = Encoder()
    arguments = transformers.TrainingArguments(name, learning_rate=0.1, **options, **QUIET_TRAINER)
    transformers.Trainer(model, arguments, train_dataset=[{"x": x, "labels": y} for x, y in LARGE]).train()
    results[name] = common.flat(model)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = common.make_model()
        self.kept = []
        self.seen = []

    def training_step(self, batch, batch_idx):
        return cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self):
        return common.make_optimizer(self)


class Logging(Module):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.log_dict({"own": loss, "label": float(batch[1])}, on_epoch=True)
        self.log("largest", loss, on_step=False, on_epoch=True, reduce_fx=torch.max)
        if batch_idx % 10 == 9:
            self.log("pooled", loss, sync_dist=True)
        return loss

    def on_train_epoch_end(self):
        self.seen += [float(value) for _, value in sorted(self.trainer.callback_metrics.items())]


class Contrasting(Module):
    def training_step(self, batch, batch_idx):
        return in_batch_negatives(self.layers(batch[0]))


class Keeping(Module):
    def training_step(self, batch, batch_idx):
        self.kept.append(self.part_of(batch))
        return super().training_step(batch, batch_idx)

    def part_of(self, batch):
        return batch[1]

    def on_train_epoch_end(self):
        gathered = self.all_gather(torch.cat([torch.as_tensor(each) for each in self.kept]))
        self.seen += [*gathered.shape, *sorted(gathered.flatten().tolist())]
        self.kept.clear()


class KeepingNumbers(Keeping):
    def part_of(self, batch):
        return batch[1].tolist()


def with_lightning(name, kind, *, batch_size=1, **options):
    module = kind()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    options = options or {"accumulate_grad_batches": NUM_ACCUMULATED, "max_epochs": 2}
    devices = int(os.environ["WORLD_SIZE"])
    lightning.Trainer(accelerator="cpu", devices=devices, strategy="ddp", **quiet, **options).fit(
        module, DataLoader(DATA, batch_size)
    )
    results[name] = torch.cat([common.flat(module), torch.tensor(module.seen)])


averaging("average_per_step", in_each_iteration=False)
averaging("average_per_iteration", in_each_iteration=True)
with_substep_callback("callback")
coupled_with_trainer("coupled_trainer")
coupled_with_accelerate("coupled_accelerate")
with_lightning("coupled_lightning", Contrasting, batch_size=4, accumulate_grad_batches=3, max_epochs=4)
with_lightning("logging", Logging)
with_lightning("keeping", Keeping)
with_lightning("keeping_cut", Keeping, batch_size=4)
with_lightning("keeping_numbers", KeepingNumbers)
with_lightning("schedule", Module, callbacks=[GradientAccumulationScheduler({0: 1, 1: NUM_ACCUMULATED})], max_epochs=3)
common.save(**results)
