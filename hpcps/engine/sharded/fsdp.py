"""Reports the passes and the waits of FSDP2 (``fully_shard``). It changes no argument and no result.

On a GPU, FSDP runs its collectives on side streams, and makes the compute stream wait for their events. Those waits are
in a few methods, which otherwise only copy parameters and gradients. Each of them therefore counts as one wait.
"""

from __future__ import annotations

import functools
from typing import Any

import torch

from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.imports import when_imported
from hpcps.engine.sharded.model import ShardedModel, ShardedWatcher, hide_methods

__all__ = ["groups_of", "watch_fsdp"]

_GROUP_WAITS = ("unshard", "wait_for_unshard", "post_backward")
_STATE_WAITS = ("_root_post_backward_final_callback",)
_PASSES = ("_lazy_init", "_pre_forward", "_post_forward", "_pre_backward")


class _FsdpModel(ShardedModel):
    """An outermost ``fully_shard`` module, with those inside it."""

    shards_params = True

    def __init__(self, states: list[Any]) -> None:
        super().__init__(states[0]._modules[0], states[0]._device)
        self._groups = [group for state in states for group in groups_of(state)]
        self._params = [param for group in self._groups for param in group.fsdp_params]

    @property
    def syncs(self) -> bool:
        return any(group.reduce_grads and group.all_reduce_grads for group in self._groups)

    @property
    def is_trained(self) -> bool:
        return any(each.sharded_param.requires_grad for each in self._params)

    def objection(self, num_workers: int) -> str:
        size = min((group.mesh_info.mesh.size() for group in self._groups), default=num_workers)
        if size != num_workers:
            return (
                f"the mesh of fully_shard has {size} of the {num_workers} workers, as with tensor, pipeline or expert"
                " parallelism"
            )
        reduced = {id(getattr(each._module_info.module, each._module_info.param_name)) for each in self._params}
        for name, param in self.module.named_parameters():
            if param.requires_grad and id(param) not in reduced:
                return f"fully_shard ignores the parameter {name}, whose gradient therefore depends on the local batch"
        return ""


def watch_fsdp(watcher: ShardedWatcher) -> None:
    """Report the models that are sharded from now on. Call it once."""
    when_imported("torch.distributed.fsdp._fully_shard._fsdp_state", functools.partial(_patch, watcher))


def _patch(watcher: ShardedWatcher, module: Any) -> None:
    owner = module.FSDPState
    if not all(hasattr(owner, name) for name in _PASSES):
        return  # no rows move, as for any unknown kind of model
    for each, names in ((module.FSDPParamGroup, _GROUP_WAITS), (owner, _STATE_WAITS)):
        hide_methods(each, names, as_waits=True)
    hide_methods(module.FSDPParamGroup, ["reshard"])
    pre_forward = owner._pre_forward
    post_forward = owner._post_forward
    pre_backward = owner._pre_backward

    @functools.wraps(pre_forward)
    def before_forward(state: Any, layer: torch.nn.Module, args: Any, kwargs: Any) -> Any:
        state._lazy_init()
        if _is_outermost(state, running=None):
            watcher.begin_forward(_model_of(state), (args, kwargs))
        return pre_forward(state, layer, args, kwargs)

    @functools.wraps(post_forward)
    def after_forward(state: Any, *args: Any, **kwargs: Any) -> Any:
        is_outermost = _is_outermost(state, running=state)
        outputs = post_forward(state, *args, **kwargs)
        if is_outermost:
            watcher.end_forward(_model_of(state), outputs)
        return outputs

    @functools.wraps(pre_backward)
    def before_backward(state: Any, *args: Any, **kwargs: Any) -> Any:
        # It is not valid in torch.autograd.grad, which leaves the parameters without gradients.
        if torch.autograd._is_checkpoint_valid():  # type: ignore[no-untyped-call]
            watcher.on_backward(_model_of(state))
        return pre_backward(state, *args, **kwargs)

    patch(owner, "_pre_forward", lambda _: uncompiled(before_forward))
    patch(owner, "_post_forward", lambda _: uncompiled(after_forward))
    patch(owner, "_pre_backward", lambda _: uncompiled(before_backward))


def _is_outermost(state: Any, *, running: object) -> bool:
    """Whether a forward pass is that of a root, or of one layer that the script calls itself.

    A list of layers that were sharded together has no end of its pass if the script calls only some of them.
    """
    if torch._C._current_graph_task_id() != -1:  # activation checkpointing repeats it
        return False
    return bool(state._is_root) or (state._state_ctx.iter_forward_root is running and len(state._modules) == 1)


def _model_of(state: Any) -> _FsdpModel:
    context = state._state_ctx
    if not hasattr(context, "hpcps_model"):
        context.hpcps_model = _FsdpModel(context.all_states)
    model: _FsdpModel = context.hpcps_model
    return model


def groups_of(state: Any) -> list[Any]:
    """Return the groups of parameters of a sharded module. Older versions of torch have at most one."""
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [each for each in groups if each is not None]
