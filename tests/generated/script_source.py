"""The source text of a generated script: a stand-alone program for torchrun, in one of five kinds of loop."""

from __future__ import annotations

import re

from script_choices import Choices
from script_parts import after_iteration, after_step, block, definitions, forward, gathering, indented, results, state

__all__ = ["source", "with_imports"]

_FIELDS = "x, y, labels, mask, ids"
_SCHEDULE = "schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)"
_MAX_NORM = 0.5
_SUMS = """
    sums[0] += loss.detach() * len(x)
    sums[1] += out.detach().mean(1).softmax(1).gather(1, y[:, None]).sum()
    """
"""The second is an accuracy that rounding cannot flip."""
_GATHERED_LOSS = 'metrics["gathered loss"].append({}(loss.detach().repeat(BATCH)).mean().item())'
_IMPORTS = {
    "collections": "import collections",
    "contextlib": "import contextlib",
    "copy": "import copy",
    "functools": "import functools",
    "itertools": "import itertools",
    "os": "import os",
    "torch": "import torch",
    "dist": "import torch.distributed as dist",
    "F": "import torch.nn.functional as F",
    "nn": "from torch import nn",
    "sdpa_kernel": "from torch.nn.attention import SDPBackend, sdpa_kernel",
    "TensorDataset": "from torch.utils.data import DataLoader, DistributedSampler, TensorDataset",
    "Accelerator": "from accelerate import Accelerator",
    "lightning": "import lightning",
    "MixedPrecision": "from lightning.pytorch.plugins import MixedPrecision",
    "transformers": "import transformers",
    "micro_batches": "from hpcps.integrations.ddp import micro_batches",
}


def source(choices: Choices) -> str:
    """Return the script."""
    loops = {"accelerate": _accelerate, "lightning": _lightning, "trainer": _trainer}
    loop = loops.get(choices.loop, _by_hand)
    return with_imports([*definitions(choices), *loop(choices)])


def with_imports(parts: list[str]) -> str:
    """Join top-level pieces of code, after the imports that they need."""
    body = "\n\n\n".join(filter(None, parts))
    imports = [line for name, line in _IMPORTS.items() if re.search(rf"(?<![\w.]){name}[.(]", body)]
    return "\n".join(imports) + f"\n\n{body}\n"


def _methods(head: str, *methods: str) -> str:
    return indented(head, "\n\n".join(filter(None, methods)))


def _counted(effects: str, counter: str) -> str:
    """A script has a counter only if it needs one."""
    return block(counter in effects and f"{counter} += 1", effects)


def _epoch(choices: Choices, *body: str | bool, backward: str, update: str, autocasts: bool) -> str:
    """Return a hand-written loop over the epochs, with its extra batch."""
    dummy = block(
        backward.format("model(torch.zeros(BATCH, TOKENS, 10, device=device)).float().mean()"),
        "net.zero_grad()",
    )
    gather = "accelerator.gather({})" if choices.loop == "accelerate" else "gather({})"
    size = "len(sampler)" if choices.loop == "plain" else "(len(loader.dataset) / accelerator.num_processes)"
    own_means = f"""
        metrics["own loss"].append(sums[0].item() / {size})
        metrics["own confidence"].append(sums[1].item() / {size})
        """
    replay = block(forward(choices, "model", autocasts=autocasts), backward.format("loss"), update)
    return indented(
        "for epoch in range(EPOCHS):",
        choices.extra_batch == "dummy" and dummy,
        "sums = torch.zeros(2, device=device)",
        *body,
        choices.loop != "micro_batches" and own_means,
        f'metrics["pooled loss"].append({gather.format("sums[:1]")}.sum().item() / SAMPLES)',
        choices.extra_batch == "replayed" and replay,
        gathering(choices, gather.format("own")),
    )


def _by_hand(choices: Choices) -> list[str]:
    scales = choices.precision == "fp16"
    gather = """
        def gather(own):
            parts = [torch.empty_like(own) for _ in range(dist.get_world_size())]
            dist.all_gather(parts, own)
            return torch.cat(parts)
        """
    on_mock = """
        device = torch.device("standin", int(os.environ["LOCAL_RANK"]))
        torch.accelerator.set_device_index(device.index)
        dist.init_process_group("standin")
        """
    setup = block(
        on_mock if choices.device == "mock" else 'device = torch.device("cpu")\ndist.init_process_group("gloo")',
        state(choices),
        "model = nn.parallel.DistributedDataParallel(net)",
        "optimizer = make_optimizer(net)",
        choices.has_schedule and _SCHEDULE,
        "samples = make_samples()",
        "sampler = DistributedSampler(samples)",
        "loader = DataLoader(samples, BATCH, sampler=sampler)",
        "step = 0\niteration = 0",
    )
    backward = "scaler.scale({}).backward()" if scales else "({}).backward()"
    update = block(
        choices.clips and scales and "scaler.unscale_(optimizer)",
        choices.clips and f"nn.utils.clip_grad_norm_(net.parameters(), {_MAX_NORM})",
        "scaler.step(optimizer)\nscaler.update()" if scales else "optimizer.step()",
        "optimizer.zero_grad()",
        choices.has_schedule and "schedule.step()",
    )
    passes = block(
        f"{_FIELDS} = (each.to(device) for each in batch)",
        forward(choices, "model", autocasts=True),
        backward.format("loss / ACCUMULATION"),
        _SUMS,
        choices.loop == "plain" and _GATHERED_LOSS.format("gather"),
    )
    step = block(update, _counted(after_step(choices, "step"), "step"))
    iteration = _counted(after_iteration(choices, "iteration"), "iteration")
    if choices.loop == "micro_batches":
        inner = indented("for batch in micro_batches(drawn, model):", passes)
        head = "while drawn := list(itertools.islice(batches, ACCUMULATION)):"
        loop = block("batches = iter(loader)", indented(head, inner, step))
    elif choices.accumulation == 1:
        loop = indented("for batch in loader:", passes, step, iteration)
    else:
        context = "with contextlib.nullcontext() if is_last else model.no_sync():"
        loop = indented(
            "for number, batch in enumerate(loader, start=1):",
            "is_last = number % ACCUMULATION == 0",
            passes if choices.style else indented(context, passes),
            indented("if is_last:", step),
            iteration,
        )
    epochs = _epoch(choices, "sampler.set_epoch(epoch)", loop, backward=backward, update=update, autocasts=True)
    main = block(setup, epochs, results(choices), "dist.destroy_process_group()")
    return [block(gather), main]


def _with_scaler(choices: Choices, accelerator: str) -> str:
    code = f"""
        {accelerator}.scaler = scaler  # accelerate makes one only for a GPU
        {accelerator}.unscale_gradients = functools.partial(scaler.unscale_, optimizer)
        """
    return block(choices.precision == "fp16" and code)


def _accelerate(choices: Choices) -> list[str]:
    precision = "bf16" if choices.precision == "bf16" else "no"
    autocasts = choices.precision == "fp16"
    setup = block(
        f'accelerator = Accelerator(cpu=True, mixed_precision="{precision}", gradient_accumulation_steps=ACCUMULATION)',
        "device = accelerator.device",
        state(choices),
        "optimizer = make_optimizer(net)",
        choices.has_schedule and _SCHEDULE,
        _with_scaler(choices, "accelerator"),
        "loader = DataLoader(make_samples(), BATCH, shuffle=True)",
        "model, optimizer, loader = accelerator.prepare(net, optimizer, loader)",
        choices.has_schedule and "schedule = accelerator.prepare(schedule)",
        "step = 0\niteration = 0",
    )
    clipping = f"accelerator.clip_grad_norm_(model.parameters(), {_MAX_NORM})"
    update = block(
        indented("if accelerator.sync_gradients:", choices.clips and clipping),
        "optimizer.step()",
        choices.has_schedule and "schedule.step()",
        "optimizer.zero_grad()",
    )
    passes = block(forward(choices, "model", autocasts=autocasts), "accelerator.backward(loss)", update)
    loop = indented(
        f"for {_FIELDS} in loader:",
        indented("with accelerator.accumulate(model):", passes),
        _SUMS,
        _GATHERED_LOSS.format("accelerator.gather"),
        indented("if accelerator.sync_gradients:", _counted(after_step(choices, "step"), "step")),
        _counted(after_iteration(choices, "iteration"), "iteration"),
    )
    epochs = _epoch(choices, loop, backward="accelerator.backward({})", update=update, autocasts=autocasts)
    return [block(setup, epochs, results(choices), "accelerator.end_training()")]


def _lightning(choices: Choices) -> list[str]:
    logs = choices.collective == "iteration"
    logging = """
        if batch_idx % 7 == 6:
            self.log("energy", out.detach().square().sum(), reduce_fx="sum", sync_dist=True)
        """
    effects = after_step(choices, "self.global_step")
    after_update = effects and block("super().optimizer_step(*args, **kwargs)", effects)
    scheduled = 'return [optimizer], [{"scheduler": schedule, "interval": "step"}]'
    module = _methods(
        "class Module(lightning.LightningModule):",
        indented("def __init__(self):", "super().__init__()", "self.net = net"),
        indented(
            "def training_step(self, batch, batch_idx):",
            f"{_FIELDS} = batch",
            forward(choices, "self.net", autocasts=False),
            'self.log("own loss", loss, on_step=True, on_epoch=True)',
            'self.log("pooled loss", loss, on_step=False, on_epoch=True, sync_dist=True)',
            logs and logging,
            "return loss",
        ),
        indented("def on_before_zero_grad(self, optimizer):", effects)
        if choices.style
        else indented("def optimizer_step(self, *args, **kwargs):", after_update),
        indented(
            "def on_train_epoch_end(self):",
            indented("for name, value in self.trainer.callback_metrics.items():", "metrics[name].append(value.item())"),
            gathering(choices, "self.all_gather(own).flatten(0, 1)"),
        ),
        indented(
            "def configure_optimizers(self):",
            "optimizer = make_optimizer(self)",
            block(_SCHEDULE, scheduled) if choices.has_schedule else "return optimizer",
        ),
    )
    hook = "def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):"
    callback = _methods("class Monitor(lightning.Callback):", indented(hook, after_iteration(choices, "batch_idx")))
    precisions = {"bf16": 'precision="bf16-mixed",', "fp16": 'plugins=[MixedPrecision("16-mixed", "cpu", scaler)],'}
    trainer = indented(
        "trainer = lightning.Trainer(",
        'accelerator="cpu",\ndevices=int(os.environ["WORLD_SIZE"]),\nstrategy="ddp",',
        "max_epochs=EPOCHS,\naccumulate_grad_batches=ACCUMULATION,",
        precisions.get(choices.precision, ""),
        choices.clips and f"gradient_clip_val={_MAX_NORM},",
        callback and "callbacks=[Monitor()],",
        "logger=False,\nenable_checkpointing=False,\nenable_progress_bar=False,",
    )
    fit = "trainer.fit(Module(), DataLoader(make_samples(), BATCH, shuffle=True))"
    return [
        module,
        callback,
        block('device = torch.device("cpu")', state(choices), trainer, ")", fit, results(choices)),
    ]


def _trainer(choices: Choices) -> list[str]:
    autocasts = choices.precision == "fp16"
    if choices.style:
        method = indented(
            "def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):",
            f"{_FIELDS} = (inputs[name] for name in NAMES)",
            forward(choices, "model", autocasts=autocasts),
            "return loss",
        )
        objective = _methods("class OwnTrainer(transformers.Trainer):", method)
    else:
        objective = _methods(
            "class WithLoss(nn.Module):",
            indented("def __init__(self):", "super().__init__()", "self.net = net"),
            indented(
                f"def forward(self, {_FIELDS}):",
                forward(choices, "self.net", autocasts=autocasts),
                'return {"loss": loss, "logits": out}',
            ),
        )
    iteration = _counted(after_iteration(choices, "self.iteration"), "self.iteration")
    hook = "def {}(self, args, state, control, **kwargs):"
    callback = _methods(
        "class Monitor(transformers.TrainerCallback):",
        "iteration = 0" if "self.iteration" in iteration else "",
        indented(hook.format("on_substep_end"), iteration),
        indented(hook.format("on_step_end"), after_step(choices, "state.global_step"), iteration),
        indented(hook.format("on_epoch_end"), gathering(choices, "trainer.accelerator.gather(own)")),
    )
    arguments = indented(
        "arguments = transformers.TrainingArguments(",
        '"output",\nuse_cpu=True,\nddp_backend="gloo",\nnum_train_epochs=EPOCHS,',
        "per_device_train_batch_size=BATCH,\ngradient_accumulation_steps=ACCUMULATION,",
        choices.precision == "bf16" and "bf16=True,",
        f"max_grad_norm={_MAX_NORM if choices.clips else 0.0},",
        not choices.has_schedule and 'lr_scheduler_type="constant",',
        'remove_unused_columns=False,\nlogging_steps=5,\nsave_strategy="no",\ndisable_tqdm=True,\nreport_to=[],',
    )
    trainer = indented(
        "trainer = OwnTrainer(" if choices.style else "trainer = transformers.Trainer(",
        "model=net," if choices.style else "model=WithLoss(),",
        "args=arguments,",
        "train_dataset=[dict(zip(NAMES, sample)) for sample in make_samples()],",
        "optimizers=(optimizer, None),",
        callback and "callbacks=[Monitor()],",
    )
    history = """
        for entry in trainer.state.log_history:
            for name, value in entry.items():
                if not name.endswith(("_runtime", "_per_second")):
                    metrics[name].append(float(value))
        """
    main = block(
        f"NAMES = {tuple(_FIELDS.split(', '))}",
        'device = torch.device("cpu")',
        state(choices),
        "optimizer = make_optimizer(net)",
        f"{arguments}\n)\n{trainer}\n)",
        _with_scaler(choices, "trainer.accelerator"),
        "trainer.train()",
        history,
        results(choices),
    )
    return [objective, callback, main]
