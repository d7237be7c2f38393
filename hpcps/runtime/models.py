"""Adds a script's model and optimizer to a job, and builds the `Steps` that train all its models."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch

from hpcps.core.emulation import Emulation
from hpcps.engine.device.precision import choose_precision
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.model.portability import check_max_norm, for_servers
from hpcps.engine.model.trained_model import Sharding, TrainedModel, describe_model
from hpcps.engine.step.first_gradient import FirstGradient
from hpcps.engine.step.own_batches import OwnBatches
from hpcps.engine.step.steps import Steps
from hpcps.engine.step.sync_batch_norm import SyncBatchNorms
from hpcps.engine.update.site import UpdateSite
from hpcps.errors import ConfigError
from hpcps.policy.optimizer_place import OptimizerFacts, place_optimizer
from hpcps.runtime.features import StepFeatures, prepare_model
from hpcps.runtime.job import Job

__all__ = ["add_model"]


def add_model(
    job: Job,
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    sharded: bool,
    loss: str,
    sharding: Sharding | None,
) -> int:
    """Add a model to a job, rebuild the `Steps` for all its models, and return its index. Collective over all ranks.

    Training starts from the first worker's parameters and optimizer state.

    Raises:
        ConfigError: the optimizers are incompatible with each other or with the settings.
        PlanError: a server or this worker has too little memory.
        PlanMismatchError: another worker built another model or optimizer.
    """
    prepare_model(module, optimizer)
    model = describe_model(job.loop.client, module, optimizer, sharded=sharded, loss=loss, sharding=sharding)
    if job.num_workers > 1:
        check_max_norm(model)
    previous = job.loop.stepper
    if not isinstance(previous, Steps):
        _attach(job, _build_steps(job, (model,)))
        return 0
    previous.site.detach_states()
    if job.is_first and previous.site.on_servers:  # the new shard layout resets the servers
        for each in previous.models:
            each.load_state(previous.site.update.state_of(each), exact=True)
    steps = _build_steps(job, (*previous.models, model), previous.models if previous.site.on_servers else ())
    previous.close()
    _attach(job, steps)
    return len(previous.models)


def _build_steps(job: Job, models: Sequence[TrainedModel], ported: Sequence[TrainedModel] = ()) -> Steps:
    """Build the `Steps` of some models, of which ``ported`` are already prepared for the servers."""
    worker = job.loop.worker
    client = job.loop.client
    _check_compatible(models)
    params = [param for model in models for param in model.params]
    modules = [module for model in models for module in model.module.modules()]
    device = params[0].device if params else torch.device("cpu")
    precision = choose_precision(
        worker.config.precision, device, worker=worker.worker_index, num_workers=worker.num_workers
    )
    facts = OptimizerFacts(
        num_workers=worker.num_workers,
        num_optimizers=len(models),
        is_embedded=worker.roles.is_single_process,
        is_sharded=models[0].sharded,
        is_portable=all(model.refusal is None for model in models),
        has_slow_servers=Emulation(worker.config).has_slow_servers,
        has_narrow_params=any(param.itemsize == 2 for param in params),
    )
    if place_optimizer(worker.config, facts).on_servers:
        models = [model if model in ported else for_servers(model, models, client) for model in models]
        facts = dataclasses.replace(facts, is_portable=all(model.refusal is None for model in models))
    specs = tuple(dataclasses.replace(spec, part=index) for index, model in enumerate(models) for spec in model.specs)
    hooks: list[StepHooks] = []
    site = UpdateSite(worker, models, specs, facts=facts, hooks=hooks)
    stages_values = site.on_servers and device.type != "cpu" and not facts.is_embedded
    route = client.place(specs, num_moments=max(model.num_moments for model in models), stages_values=stages_values)
    features = StepFeatures(job, models, specs)
    client.register(
        route,
        specs,
        rules=[model.rule for model in models],
        tables=features.table_specs,
        min_batch_size=2 if any(isinstance(module, torch.nn.modules.batchnorm._BatchNorm) for module in modules) else 0,
        on_workers=not site.on_servers,
    )
    site.begin()
    steps = Steps(worker, models, site=site, precision=precision, hooks=hooks)

    features.attach(steps)
    if worker.config.capacity.purpose.records_gradients:
        hooks.append(FirstGradient(worker, [model.module for model in models]))
    steps.find_parameters()
    job.loop.stepper = steps
    return steps


def _attach(job: Job, steps: Steps) -> None:
    """Attach to the script's losses and layers, once earlier `Steps` have released them."""
    if job.num_workers == 1:
        return
    steps.reads.watch(is_split=len(job.loop.client.grouping.groups) > 1)
    steps.hooks.append(OwnBatches(job.loop.worker))
    steps.gradients.losses.start(is_auto=all(model.loss == "auto" for model in steps.models))
    modules = torch.nn.ModuleList([model.module for model in steps.models]).modules()
    if layers := [module for module in modules if isinstance(module, torch.nn.SyncBatchNorm)]:
        norms = SyncBatchNorms(layers, job.loop, steps.gradients)
        steps.hooks.append(norms)
        steps.gradients.hooks.append(norms)


def _check_compatible(models: Sequence[TrainedModel]) -> None:
    """Check that one backward pass can produce the gradients of all models."""
    if len(models) > 1 and any((model.sharded, model.sums_loss) != (False, models[0].sums_loss) for model in models):
        raise ConfigError(
            "cannot combine these optimizers: gradients='sharded' needs a single optimizer, and all need the same loss="
        )
    if len({id(param) for model in models for param in model.params}) < sum(len(model.params) for model in models):
        raise ConfigError("cannot train a parameter by two optimizers: give each its own")
