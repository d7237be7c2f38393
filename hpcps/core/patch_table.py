"""Every attribute of Python, torch and the training frameworks that hpcps replaces.

``patching.py`` refuses any other, ``hpcps doctor`` looks for each in the installed versions, and the manual prints the
table.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

__all__ = ["COLLECTIVES", "PATCHES", "Patch", "Use"]

COLLECTIVES = (
    "allgather", "all_gather", "allreduce", "all_reduce", "alltoall", "all_to_all", "barrier", "broadcast",
    "end_coalescing", "gather", "monitored_barrier", "recv", "reduce", "scatter", "send",
)  # fmt: skip
"""Prefixes of a process group's methods. NCCL runs a blocking collective on the current stream, without a handle."""


class Use(enum.Flag):
    """What needs a patch."""

    DDP = enum.auto()
    """Every job of a DDP script."""
    BALANCING = enum.auto()
    """A DDP script, unless ``heterogeneous`` is off."""
    HYBRID = enum.auto()
    """A DDP script in hybrid mode."""
    NATIVE = enum.auto()
    """A script that uses ``hpcps.torch``."""


@dataclass(frozen=True, slots=True)
class Patch:
    """Attributes of one module or class that are replaced for one purpose.

    Args:
        owner: ``module`` or ``module:Class``.
        names: the attributes.
        use: what needs them.
        why: the purpose. The manual lists the patches of one purpose in one row.
        optional: those of the names that some supported versions lack.
        is_family: the names are prefixes, after leading underscores, of however many methods this version has.
        since: the first version of the package that has the module.
        is_importable: the module may be imported to look for the names; else it is checked only if it is loaded.
    """

    owner: str
    names: tuple[str, ...]
    use: Use
    why: str
    optional: tuple[str, ...] = ()
    is_family: bool = False
    since: tuple[int, ...] = ()
    is_importable: bool = True

    def covers(self, name: str) -> bool:
        """Return whether an attribute of the owner is one of these."""
        return name.lstrip("_").startswith(self.names) if self.is_family else name in self.names


_TIMING = Use.BALANCING | Use.HYBRID
_FSDP = "torch.distributed.fsdp._fully_shard"
_FABRICS = ("lightning.fabric", "lightning_fabric")
_LIGHTNINGS = ("lightning.pytorch", "pytorch_lightning")
_PEAKS = (
    "_cuda_memoryStats", "_cuda_resetPeakMemoryStats", "_accelerator_getDeviceStats", "_accelerator_resetPeakStats",
)  # fmt: skip
_WAITS = "Excludes waits for other ranks from a worker's measured speed"
_SHARD_WAITS = "Excludes the transfer of shards from the measured speed and from the test of a module"
_LAUNCHERS = "Runs a launcher that the script starts, such as torchrun, on hpcps's workers"
_NEW_GROUP = ("rendezvous", "_new_process_group_helper")
_RANKS = "Runs the ranks that the script starts on hpcps's workers, unless it has become a rank itself"
_PROCESSES = "Refuses a loop that starts one process per rank, which every worker would run"
_MODELS = "Finds the model and times its steps; for DDP, also takes over the reduction of its gradients"
_MERGES = "With local steps, finds the model's copies; merges before a DDP script saves, evaluates or ends"
_UNEQUAL_HOSTS = "Lets Lightning run on hosts with unequal numbers of workers; only on such hosts"

# fmt: off
PATCHES = (
    Patch("os", ("_exit",), Use.DDP, "Lets the other workers finish before a script's immediate exit ends the job"),
    Patch("os", ("system", "execv", "execve"), Use.DDP, _LAUNCHERS),
    Patch("subprocess:Popen", ("__init__",), Use.DDP, _LAUNCHERS),
    Patch("subprocess", ("run", "call"), Use.DDP, _LAUNCHERS),
    Patch("accelerate.commands.launch", ("simple_launcher",), Use.DDP, _LAUNCHERS),
    Patch("multiprocessing.process:BaseProcess", ("start",), Use.DDP, _PROCESSES),
    Patch("torch.distributed.distributed_c10d", _NEW_GROUP, Use.DDP, _PROCESSES, optional=_NEW_GROUP),
    Patch("mpi4py.MPI", ("COMM_WORLD",), Use.DDP | Use.NATIVE,
          "Has only the workers, so that no collective of the script waits for a server", is_importable=False),
    Patch("mpi4py.MPI", ("Init", "Init_thread", "Finalize", "Is_finalized"), Use.DDP | Use.NATIVE,
          "Keeps MPI running until the process exits, because hpcps uses it too", is_importable=False),
    Patch("torch.multiprocessing", ("start_processes",), Use.DDP, _RANKS),
    Patch("torch.multiprocessing.spawn", ("start_processes",), Use.DDP, _RANKS),
    Patch("torch.distributed.launcher.api", ("launch_agent",), Use.DDP, _RANKS),
    Patch("torch.distributed.rendezvous", ("_create_c10d_store",), Use.DDP,
          "Makes the store of a job on one host listen on loopback only"),
    Patch("torch.distributed.distributed_c10d", ("_update_default_pg",), Use.DDP, _RANKS),
    Patch("torch.nn.parallel.distributed:DistributedDataParallel", ("__init__", "forward"), Use.DDP, _MODELS),
    Patch("torch.autograd", ("backward",), Use.DDP | Use.NATIVE,
          "Notices a loss scale; weights a native loss, and includes the rows that a DDP worker has taken over"),
    Patch("torch.autograd", ("grad",), Use.BALANCING | Use.NATIVE,
          "Weights a native loss; keeps a module's rows in place if a DDP script asks for its local gradient"),
    Patch("torch.optim.swa_utils:AveragedModel", ("update_parameters",), Use.NATIVE,
          "Averages the rows of embedding tables; only in a job with tables"),
    Patch("torch.utils.data.dataloader:_BaseDataLoaderIter", ("__next__",), Use.DDP,
          "Notices the length of an epoch, for the progress line, and its end, for a merge"),
    Patch("torch.distributed:ProcessGroup", COLLECTIVES, _TIMING,
          f"{_WAITS}, and notices collectives between micro-batches", is_family=True),
    Patch("torch.distributed:ProcessGroup", ("shutdown",), Use.HYBRID, _MERGES, optional=("shutdown",)),
    Patch("torch.distributed:Work", ("wait", "synchronize", "block_current_stream"), _TIMING, _WAITS,
          optional=("block_current_stream",)),
    Patch("torch.distributed:Reducer", ("_rebuild_buckets", "_delay_all_reduce"), _TIMING, _WAITS),
    Patch("torch.distributed", ("_broadcast_coalesced", "_verify_params_across_processes"), _TIMING, _WAITS),
    Patch("torch._C:Future", ("wait",), _TIMING, _WAITS),
    Patch("torch._C", _PEAKS, Use.DDP | Use.NATIVE,
          "Hides hpcps's resets of a GPU's peak memory counters from the script; only on a GPU", optional=_PEAKS),
    Patch("torch.amp:GradScaler", ("unscale_",), Use.NATIVE,
          "Reduces a gradient from `no_sync` first, so that all workers find the same overflow"),
    Patch("torch.amp:GradScaler", ("step",), Use.HYBRID, "Finds the loss scale, which the members of a group share"),
    Patch("torch.nn:Module", ("state_dict", "load_state_dict", "named_parameters", "train", "_apply", "__reduce_ex__"),
          Use.HYBRID | Use.NATIVE, _MERGES),
    Patch(f"{_FSDP}._fsdp_state:FSDPState", ("_pre_forward", "_post_forward", "_pre_backward"), Use.DDP,
          _MODELS, since=(2, 6)),
    Patch(f"{_FSDP}._fsdp_state:FSDPState", ("_root_post_backward_final_callback",), Use.BALANCING, _SHARD_WAITS,
          since=(2, 6)),
    Patch(f"{_FSDP}._fsdp_param_group:FSDPParamGroup", ("unshard", "wait_for_unshard", "post_backward", "reshard"),
          Use.BALANCING, _SHARD_WAITS, since=(2, 6)),
    Patch("deepspeed.runtime.engine:DeepSpeedEngine", ("forward",), Use.DDP, _MODELS),
    Patch("deepspeed.runtime.engine:DeepSpeedEngine", ("allreduce_gradients",), Use.BALANCING, _SHARD_WAITS),
    Patch("deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer", ("average_tensor",), Use.BALANCING,
          _SHARD_WAITS),
    Patch("torchmetrics.metric:Metric", ("__setattr__", "sync"), Use.NATIVE,
          "Combines the workers' states of a metric that was updated in a loop over a `DistributedLoader`"),
    Patch("transformers.trainer:Trainer", ("train",), Use.BALANCING, "Assigns micro-batches to other workers"),
    *(Patch(f"{package}.plugins.environments.torchelastic:TorchElasticEnvironment", ("validate_settings",), Use.DDP,
            _UNEQUAL_HOSTS)
      for package in _FABRICS),
    *(Patch(f"{package}.strategies.{strategy}", ("distributed_sampler_kwargs",), Use.DDP, _UNEQUAL_HOSTS)
      for package in (*_FABRICS, *_LIGHTNINGS) for strategy in ("ddp:DDPStrategy", "fsdp:FSDPStrategy")),
)
# fmt: on
