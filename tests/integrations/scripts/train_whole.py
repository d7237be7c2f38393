"""Trainers that accumulate single samples, known and unknown, and a hand-written loop with `micro_batches`."""

import os

import common
import torch
import transformers
from torch.utils.data import IterableDataset

from hpcps.integrations.ddp import micro_batches
from hpcps.integrations.transformers import Trainer

NUM_ACCUMULATED = 4
RANK = int(os.environ["RANK"])
results = {}
counts = {}


def counted(name, model):
    """Count the backward passes, which unlike forward passes are only those of training."""
    counts[name] = 0
    next(model.parameters()).register_post_accumulate_grad_hook(lambda _: counts.update({name: counts[name] + 1}))
    return model


class Texts(IterableDataset):
    def __iter__(self):
        generator = torch.Generator().manual_seed(0)
        for _ in range(100):
            tokens = torch.randint(1, 30, (8,), generator=generator)
            yield {"input_ids": tokens, "labels": tokens.masked_fill(tokens > tokens[0] + 15, -100)}


class Logging(Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        loss = super().compute_loss(model, inputs, *args, **kwargs)
        self.tokens = self.accelerator.gather_for_metrics(inputs["labels"].ge(0).sum()).sum().item()
        return loss


class Whitening(Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        reward = inputs["input_ids"].float().mean()
        advantage = reward - self.accelerator.gather(reward).mean()
        return 0.1 * advantage * super().compute_loss(model, inputs, *args, **kwargs)


class Halving(Trainer):
    def compute_loss(self, *args, **kwargs):
        return super().compute_loss(*args, **kwargs) / 2


class GradientNorms(transformers.TrainerCallback):
    def on_substep_end(self, args, state, control, model, **kwargs):
        results["norm"] = model.lm_head.weight.grad.isfinite().all()


def after_forward(trainer, change):
    def hook(model, _, outputs):
        change(model, outputs)

    trainer.model.register_forward_hook(hook)


def with_buffer(trainer):
    trainer.model.register_buffer("buffer", torch.zeros(()))
    after_forward(trainer, lambda model, _: model.buffer.data.add_(1))


def with_attribute(trainer):
    after_forward(trainer, lambda model, outputs: setattr(model, "attribute", outputs.logits.detach()))


def with_number(trainer):
    """A warm-up by a count of the model's calls."""

    def warm_up(model, outputs):
        model.number += 1
        outputs["loss"] = outputs.loss * min(1, model.number / 30)

    trainer.model.number = 0
    after_forward(trainer, warm_up)


def with_size(trainer):
    """A cache grows, and the model notes a size that first differs between micro-batches after work has moved."""

    def note(model, outputs):
        model.masks[trainer.state.global_step] = "built"
        model.size = outputs.logits.size(int(trainer.state.global_step > 3 and outputs.logits[0, 0, 0] > 0))

    trainer.model.masks = {}
    after_forward(trainer, note)


def with_parameter(trainer):
    trainer.model.parameter = torch.nn.Parameter(torch.zeros(()), requires_grad=False)
    after_forward(trainer, lambda model, _: model.parameter.data.add_(1))


def with_outer_parameter(trainer):
    scale = torch.ones((), requires_grad=True)
    trainer.optimizer.add_param_group({"params": [scale]})
    after_forward(trainer, lambda _, outputs: setattr(outputs, "loss", outputs.loss * scale))


def with_infinite_losses(trainer):
    def add(_, args, kwargs, outputs):
        outputs["loss"] = outputs.loss + (0 if kwargs["input_ids"][0, 0] % 5 else float("inf"))

    trainer.model.register_forward_hook(add, with_kwargs=True)


def with_patch(trainer):
    original = trainer.training_step
    trainer.training_step = lambda *args: original(*args)


def with_callback_on_one_rank(trainer):
    if RANK:
        trainer.add_callback(GradientNorms())


def squares(outputs, labels, num_items_in_batch):
    return outputs.logits.square().mean()


def with_trainer(name, kind=Trainer, *, resume=None, change=lambda _: None, **options):
    torch.manual_seed(0)
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = counted(name, transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=30, **shape)))
    arguments = transformers.TrainingArguments(
        name,
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=1,
        gradient_accumulation_steps=NUM_ACCUMULATED,
        average_tokens_across_devices=False,
        max_steps=10,
        save_steps=3,
        logging_steps=3,  # the loss after the last log is local to a rank
        disable_tqdm=True,
        report_to=[],
    )
    optimizers = common.make_optimizer(model), None
    trainer = kind(model, arguments, train_dataset=Texts(), optimizers=optimizers, **options)
    change(trainer)
    trainer.train(resume)
    losses = [entry.get("loss", entry.get("train_loss")) for entry in trainer.state.log_history]
    results[name] = torch.cat([common.flat(model), torch.tensor(losses)])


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


with_trainer("trainer", transformers.Trainer)
with_trainer("resumed", resume="trainer/checkpoint-3")
with_trainer("not_finite", change=with_infinite_losses)
with_trainer("declared", Halving, micro_batches=True)
with_trainer("refused", micro_batches=False)
with_trainer("with_number", change=with_number)
with_trainer("with_size", change=with_size)
with_trainer("logging", Logging)
with_trainer("whitening", Whitening, micro_batches=True)
with_trainer("loss_function", compute_loss_func=squares)
for each in (with_buffer, with_attribute, with_parameter, with_outer_parameter, with_patch, with_callback_on_one_rank):
    with_trainer(each.__name__, change=each)
by_hand()
common.save(**results, counts=counts)
