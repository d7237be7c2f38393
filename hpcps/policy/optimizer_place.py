"""Decides where the optimizer runs: on the workers, unless a feature needs the servers. The place never changes.

One group can reduce its gradient and step the script's own optimizer on every member, and so can each group that makes
local steps. Groups that may push gradients share one optimizer on the servers, also while there is only one group. Some
features require the servers, such as sharded gradients. Others only prefer them, such as 16-bit parameters, and that
preference counts only if the servers can run the optimizer. A setting that contradicts a requirement is an error.

The decision is about the dense parameters: the servers always update the rows of embedding tables.
"""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config import RunConfig
from hpcps.errors import ConfigError

__all__ = ["OptimizerFacts", "OptimizerPlace", "place_optimizer"]


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerFacts:
    """The inputs of the decision, identical on all workers.

    Args:
        num_workers: number of workers in the job.
        num_optimizers: number of optimizers in the job.
        is_embedded: a single process is both server and worker.
        is_sharded: gradients are sharded over the workers.
        is_portable: the servers can run all the optimizers.
        has_narrow_params: some trainable parameter is 16-bit.
        lacks_memory: the optimizer state would not fit on some worker.
        has_slow_servers: the user has slowed servers down, which shows only if they run the optimizer.
    """

    num_workers: int
    num_optimizers: int = 1
    is_embedded: bool = False
    is_sharded: bool = False
    is_portable: bool = True
    has_narrow_params: bool = False
    lacks_memory: bool = False
    has_slow_servers: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerPlace:
    """Where the optimizer runs, and why.

    Args:
        on_servers: the servers run it.
        reason: why it runs there.
        remedy: the end of an error if the servers cannot run it.
        steps_locally: each of several groups runs its own, on its workers.
    """

    on_servers: bool
    reason: str
    remedy: str = ""
    steps_locally: bool = False


def place_optimizer(config: RunConfig, facts: OptimizerFacts) -> OptimizerPlace:
    """Choose where the optimizer runs.

    Raises:
        ConfigError: ``optimizer_on=workers`` is set, or ``local_steps`` has a number, but a feature needs the servers.
    """
    may_split = config.sync_mode != "sync" and facts.num_workers > 1
    steps_locally = may_split and config.wants_local_steps
    split = f"sync_mode={config.sync_mode} may form several groups that push gradients"
    needs = {
        "optimizer_on=servers": config.optimizer_on == "servers",
        "with gradients='sharded' no worker has the full gradient": facts.is_sharded,
        "overlap=1 computes the next step while the servers apply this one": config.overlap > 0
        and not facts.is_embedded,
        split: may_split and not steps_locally,
    }
    need = next((reason for reason, holds in needs.items() if holds), "")
    is_demanded = steps_locally and config.fixed_period > 0
    if need and is_demanded:
        raise ConfigError(
            f"cannot accept local_steps={config.local_steps}: the optimizer needs the servers, because {need}; leave"
            " it at auto, which then pushes gradients"
        )
    if need and config.optimizer_on == "workers":
        raise ConfigError(
            f"cannot accept optimizer_on=workers: the optimizer needs the servers, because {need}; leave it at auto"
        )
    is_free = config.optimizer_on == "auto" and facts.is_portable and not is_demanded
    reason = need or (_preference(config, facts) if is_free else "")
    if reason:
        return OptimizerPlace(on_servers=True, reason=reason, remedy="; try --sync-mode sync" if need == split else "")
    if steps_locally:
        return OptimizerPlace(on_servers=False, reason="each group runs its own optimizer", steps_locally=True)
    reason = "the workers form one group" if facts.num_workers > 1 else "the job has only one worker"
    return OptimizerPlace(on_servers=False, reason=reason)


def _preference(config: RunConfig, facts: OptimizerFacts) -> str:
    """Return why the servers are preferable although the workers could run the optimizer; empty: they are not."""
    is_lossy = facts.num_workers > 1 and config.compression.may_be_lossy()
    reasons = {
        "its state would not fit in a worker's memory": facts.lacks_memory and not facts.is_embedded,
        "the servers keep float32 master weights of 16-bit parameters": facts.has_narrow_params,
        "with several optimizers, only the gradient of the one that steps may enter a residual": is_lossy
        and facts.num_optimizers > 1,
        "server speeds are emulated": facts.has_slow_servers,
    }
    return next((reason for reason, holds in reasons.items() if holds), "")
