"""Unchanged loops that accumulate single samples, and a hand-written one with `micro_batches`."""

import os

import common
import lightning
import torch
import transformers
from accelerate import Accelerator
from torch.utils.data import DataLoader, IterableDataset, Subset

from hpcps.integrations.ddp import micro_batches

NUM_ACCUMULATED = 4
RANK = int(os.environ["RANK"])
DATA = Subset(common.make_dataset(), range(74))  # the last step of an epoch is short
results = {}
counts = {}


def counted(name, model):
    counts[name] = 0
    model.register_forward_pre_hook(lambda *_: counts.update({name: counts[name] + 1}))
    return model


class Texts(IterableDataset):
    def __iter__(self):
        generator = torch.Generator().manual_seed(0)
        for _ in range(100):
            tokens = torch.randint(1, 30, (8,), generator=generator)
            yield {"input_ids": tokens, "labels": tokens.masked_fill(tokens > tokens[0] + 15, -100)}


class Logging(transformers.Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        loss = super().compute_loss(model, inputs, *args, **kwargs)
        self.tokens = self.accelerator.gather_for_metrics(inputs["labels"].ge(0).sum()).sum().item()
        return loss


class Whitening(transformers.Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        reward = inputs["input_ids"].float().mean()
        advantage = reward - self.accelerator.gather(reward).mean()
        return 0.1 * advantage * super().compute_loss(model, inputs, *args, **kwargs)


def with_trainer(name, kind, resume=None, **options):
    torch.manual_seed(0)
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = counted(name, transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=30, **shape)))
    arguments = transformers.TrainingArguments(
        name,
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=1,
        gradient_accumulation_steps=NUM_ACCUMULATED,
        max_steps=10,
        save_steps=3,
        disable_tqdm=True,
        report_to=[],
        **options,
    )
    trainer = kind(model, arguments, train_dataset=Texts(), optimizers=(common.make_optimizer(model), None))
    trainer.train(resume)
    results[name] = common.flat(model)


def with_accelerate(name, *, counts_batches):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=NUM_ACCUMULATED)
    model = counted(name, common.make_model())
    model, optimizer, loader = accelerator.prepare(model, common.make_optimizer(model), DataLoader(DATA))
    for _ in range(common.EPOCHS):
        if counts_batches:
            for index, (x, y) in enumerate(loader):
                with accelerator.accumulate(model):
                    accelerator.backward(torch.nn.functional.cross_entropy(model(x), y) * (index > 20))
                    optimizer.step()
                    optimizer.zero_grad()
            continue
        for x, y in loader:
            with accelerator.accumulate(model):
                accelerator.backward(torch.nn.functional.cross_entropy(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
    results[name] = common.flat(model)


class Module(lightning.LightningModule):
    def __init__(self, name):
        super().__init__()
        self.layers = counted(name, common.make_model())

    def training_step(self, batch, batch_idx):
        loss = torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return common.make_optimizer(self)


class Stashing(Module):
    def on_after_batch_transfer(self, batch, dataloader_idx):
        self.target = batch[1]
        return batch

    def training_step(self, batch, batch_idx):
        return super().training_step((batch[0], self.target), batch_idx)


def in_one_buffer():
    x, y = torch.empty(1, 10), torch.empty(1, dtype=torch.long)
    return lambda samples: (x.copy_(samples[0][0]), y.fill_(samples[0][1]))


def with_lightning(name, kind=Module, *, collate=None, **more):
    module = kind(name)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    devices = int(os.environ["WORLD_SIZE"])
    options = {"max_epochs": common.EPOCHS, "accumulate_grad_batches": NUM_ACCUMULATED, **quiet}
    trainer = lightning.Trainer(accelerator="cpu", devices=devices, strategy="ddp", **options, **more)
    trainer.fit(module, DataLoader(DATA, collate_fn=collate))
    results[name] = common.flat(module)


def by_hand():
    model = torch.nn.parallel.DistributedDataParallel(counted("by_hand", common.make_model()))
    optimizer = common.make_optimizer(model)
    generator = torch.Generator().manual_seed(RANK)
    for _ in range(10):
        for x in micro_batches([torch.randn(2, 10, generator=generator) for _ in range(NUM_ACCUMULATED)], model):
            (model(x).std() / NUM_ACCUMULATED).backward()
        optimizer.step()
        optimizer.zero_grad()
    results["by_hand"] = common.flat(model)


with_trainer("trainer", Logging, average_tokens_across_devices=False)
with_trainer("resumed", Logging, "trainer/checkpoint-3", average_tokens_across_devices=False)
with_trainer("whitening", Whitening)
with_accelerate("accelerate", counts_batches=False)
with_accelerate("counting", counts_batches=True)
by_hand()
with_lightning("lightning")
with_lightning("one_buffer", collate=in_one_buffer())
with_lightning("stashing", Stashing)
with_lightning("spikes", callbacks=[lightning.pytorch.callbacks.SpikeDetection(warmup=1000)])
common.save(**results, counts=counts)
