"""``DistributedOptimizer``: wraps a torch optimizer so that it steps with the gradient of all workers.

This is the public face of ``engine/step/steps.py``.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial, wraps
from typing import Any, Literal, cast

import torch

from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.model.broadcast import broadcast_tensors
from hpcps.engine.model.trained_model import Sharding, State, TrainedModel
from hpcps.engine.server.rules import needs_unsplit
from hpcps.engine.state.optimizer_state import check_shapes
from hpcps.engine.step.steps import Steps
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job
from hpcps.runtime.models import add_model

__all__ = ["DistributedOptimizer"]

_ADD_FIRST = (
    "give all parameter groups to the wrapped optimizer first, call requires_grad_(False) on the later ones once the"
    " DistributedOptimizer is made, and requires_grad_(True) here"
)


class DistributedOptimizer(torch.optim.Optimizer):
    """Wraps a torch optimizer so that it steps with the gradient of all workers.

    Construction is collective over all ranks, and needs the same model on every worker. In sync mode, or with
    local steps, each worker runs the wrapped optimizer. The servers run it if groups may push every gradient, if
    gradients are sharded, or with ``optimizer_on=servers``. The place is chosen here, once, and the log says why. The
    servers always update the rows of embedding tables.

    A scheduler can be attached to this optimizer or to the wrapped one: they share their parameter groups. A job may
    have several optimizers, e.g. one per model of a GAN or per part of a model. Create all before the first backward
    pass.

    Args:
        optimizer: any optimizer. Servers can run those of ``torch.optim`` except LBFGS, and other classes that update
            each parameter by itself. Training starts from the first worker's optimizer state. While servers hold the
            state, ``state`` is a read-only copy that is fetched on use.
        model: the model. Its parameters and buffers start as the first worker's.
        job: the result of ``hpcps.init()``.
        max_grad_norm: clip the global norm of the group's mean gradient to this before each step; None for no clipping.
        gradients: with ``"replicated"`` (or ``"whole"``), ``p.grad`` is the group's mean gradient after backward, as
            with DDP. With ``"sharded"`` (or ``"owned"``), each worker keeps only the part that it pushes, which saves a
            third of the traffic. Reading ``p.grad`` then raises, but this optimizer's clipping and a ``GradScaler``
            work.
        loss: ``"mean"`` if the loss is a mean over the local samples. ``"sum"`` if it is a sum, possibly divided by a
            constant; the step's gradient is then a sum too. ``"auto"`` defers to the setting ``loss``. By default the
            autograd graph then decides: it shows class weights, ignored targets and ``reduction="sum"``, and `step`
            refuses a loss that it does not explain.
        sharding: pins parameters to servers. It gets a parameter's name, element count and updates per step, and
            returns a server index, or None to let hpcps place and migrate it. It must be the same on every worker. A
            single-process job does not call it.

    Raises:
        ConfigError: the job needs servers that cannot run this optimizer, the job's optimizers are incompatible, or
            ``sharding`` names no server.
        DataError: a parameter cannot be trained.
        PlanMismatchError: another worker built another model or optimizer.

    Example:
        optimizer = ht.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model, job, max_grad_norm=1.0)
        for x, y in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    """

    _step_supports_amp_scaling = False
    """A ``GradScaler`` must unscale the gradient itself, also if the wrapped optimizer is fused."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        job: Job,
        *,
        max_grad_norm: float | None = None,
        gradients: Literal["replicated", "sharded", "whole", "owned"] = "whole",
        loss: Literal["auto", "mean", "sum"] = "auto",
        sharding: Sharding | None = None,
    ) -> None:
        if job.loop.stepper is not None and job.loop.stepper.num_gradients:
            raise ConfigError(
                "cannot make another DistributedOptimizer: the job trains already; make all of them before the first"
                " gradient, or train the models in separate jobs with hpcps.run"
            )
        if max_grad_norm is not None and not max_grad_norm > 0:
            raise ConfigError(f"cannot clip to max_grad_norm {max_grad_norm}; need a number above 0 or None")
        if gradients not in ("replicated", "sharded", "whole", "owned"):
            raise ConfigError(f"cannot use gradients={gradients!r}; need 'replicated' or 'sharded'")
        if loss not in ("auto", "mean", "sum"):
            raise ConfigError(f"cannot use loss={loss!r}; need 'mean' or 'sum', or 'auto'")
        self._wrapped = optimizer
        self._loop = job.loop
        self._max_grad_norm = max_grad_norm
        sharded = gradients in ("sharded", "owned")
        reduction = job.loop.config.loss if loss == "auto" else loss
        self._index = add_model(job, model, optimizer, sharded=sharded, loss=reduction, sharding=sharding)
        patch(torch.amp.GradScaler, "unscale_", _notifying_optimizer)

    def __getattr__(self, name: str) -> Any:
        """Forward all other attributes to the wrapped optimizer: state, groups, hooks, and its own methods."""
        if name == "_wrapped" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Assign the wrapped optimizer's public attributes there, where its step reads them."""
        is_own = name.startswith("_") or hasattr(type(self), name) or "_wrapped" not in vars(self)
        if not is_own and hasattr(self._wrapped, name) and not callable(value):
            setattr(self._wrapped, name, value)
        else:
            super().__setattr__(name, value)

    @property
    def _steps(self) -> Steps:
        """The job's current `Steps`, which each further optimizer replaces."""
        return cast(Steps, self._loop.stepper)

    @property
    def _model(self) -> TrainedModel:
        return self._steps.models[self._index]

    def _before_unscale(self) -> None:
        """Run before a ``GradScaler`` checks the gradient for overflows."""
        for hook in self._steps.hooks:
            hook.check_grad_scaler()
        gradients = self._steps.gradients
        gradients.reducer.note_scaled()
        if gradients.may_reduce:
            gradients.finish_backward()  # all members must find the same overflow

    # --- public API ------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, like DDP's ``no_sync``: a backward pass in this context sends nothing."""
        state = self._steps.gradients.state
        before = state.syncs
        state.syncs = False
        try:
            yield
        finally:
            state.syncs = before

    @uncompiled
    def set_batch_weight(self, weight: float) -> None:
        """Weight the next gradient by something other than its sample count, for example its valid tokens.

        Call it before backward, on every worker of the group, in every step. The step uses the weighted mean of all
        accumulated gradients.

        Args:
            weight: the weight of the next backward pass, 0 or more.
        """
        if not 0 <= weight < float("inf"):
            raise DataError(f"cannot weigh a batch by {weight}; need a finite number of 0 or more")
        if self._model.sums_loss:
            raise DataError("cannot weigh a batch whose loss is a sum: a sum needs no weight; remove set_batch_weight")
        self._steps.gradients.state.custom_weight = float(weight)
        self._steps.gradients.reducer.note_scaled()

    @uncompiled
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients. They always become None if they are sharded, or if the job trains embedding tables."""
        set_to_none = set_to_none or self._model.sharded or any(hook.needs_none_grads for hook in self._steps.hooks)
        for param in self._model.all_params:
            if set_to_none:
                param.grad = None
            elif param.grad is not None:
                param.grad.zero_()
        self._steps.zero_grad(self._model)

    @uncompiled
    def average_gradients(self) -> None:
        """Average ``p.grad`` over the group now, so that later changes to it act as in one process.

        Call it on every worker, after the script has assigned all gradients of a step and before it clips them. In a
        group of several workers, `step` and `clip_grad_norm_` refuse an assigned gradient without it. With
        ``loss="sum"`` it sums. A backward pass outside `no_sync` averages by itself, and needs no such call.

        Raises:
            DataError: the gradients are assigned and sharded, or ``p.grad`` has values from a batch without a step.
        """
        self._steps.reduce(self._model, is_explicit=True)

    @uncompiled
    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clip the global norm of the group's mean gradient, between backward and step; return the unclipped norm."""
        self._steps.reduce(self._model)
        return self._steps.clip(self._model, max_norm)

    @uncompiled
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step with the group's gradient. If servers run the optimizer, push it and pull as the sync mode requires."""
        steps = self._steps
        model = self._model
        if steps.site.on_servers:
            return self._step_on_servers() if closure is None else self._step_on_servers(closure)
        if closure is None or model.refusal is None or any(hook.updates_part_of(self._index) for hook in steps.hooks):
            return self._step(closure)
        # This optimizer may call its closure at any time, and more than once.
        loss = self._wrapped.step(partial(steps.evaluate, model, closure, max_grad_norm=self._max_grad_norm))
        steps.step(model, lambda: None, max_grad_norm=None)
        return loss

    step.hooked = True  # type: ignore[attr-defined]  # step hooks run once: here, or in the wrapped optimizer's step

    def _step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._steps.step(self._model, self._wrapped.step, max_grad_norm=self._max_grad_norm)
        return loss

    _step_on_servers = torch.optim.Optimizer.profile_hook_step(_step)

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer state after this worker's last step, in torch's format, also if servers hold it.

        Not collective: one worker can call it alone to save it. A plain PyTorch optimizer can load the result.
        That excludes the entries of embedding tables, whose stored rows each call reads into ``TMPDIR``.
        If servers hold the state, it is read-only; its ``copy.deepcopy`` can be changed.
        """
        return self._steps.state_dict(self._model)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of this or a plain PyTorch optimizer. Collective over the workers.

        Raises:
            ConfigError: the state belongs to another model or to other optimizer settings; nothing was changed.
        """
        steps = self._steps
        steps.check_state_available()
        state_dict = state_dict.copy()  # as torch does, which makes the result of `state_dict` writable
        loads = [hook.take_optimizer_state(steps.models.index(self._model), state_dict) for hook in steps.hooks]
        self._load_dense_state(state_dict)
        for load in loads:
            load()

    def _load_dense_state(self, state_dict: dict[str, Any]) -> None:
        steps = self._steps
        model = self._model
        if _customizes_load(self._wrapped):  # only the optimizer knows what this state means
            flags = [dict(group) for group in self.param_groups]
            before = self._wrapped.state
            if steps.site.on_servers:
                self._wrapped.state = defaultdict(dict)
            try:
                model.load(state_dict)
                state = model.own_state()
            finally:
                if steps.site.on_servers:
                    self._wrapped.state = before
            self._check_flags(flags, self.param_groups)
            self._check_features(state)
            self._distribute(state)
            return
        groups = state_dict["param_groups"]
        sizes, own = ([len(group["params"]) for group in each] for each in (groups, self.param_groups))
        if sizes != own:
            raise ConfigError(
                f"cannot load an optimizer's state: it has parameter groups of {sizes} parameters, need {own};"
                " make model and optimizer as when it was saved"
            )
        self._check_flags(self.param_groups, groups)
        numbers = {
            saved: here
            for group, new in zip(model.numbered_groups, groups, strict=True)
            for here, saved in zip(group["params"], new["params"], strict=True)
        }
        state = {numbers.get(saved, saved): kept for saved, kept in state_dict["state"].items()}
        self._check_features({number: state[number] for number in numbers.values() if number in state})
        if not steps.site.on_servers:
            if model.refusal is None and not model.has_custom_optimizer and not needs_unsplit(self._wrapped):
                check_shapes(state, model.all_params)
            model.load(state_dict)
        self._distribute(state)
        for group, new in zip(self.param_groups, groups, strict=True):
            group.update({name: value for name, value in new.items() if name != "params"})

    def _check_flags(self, groups: Sequence[Mapping[str, Any]], loaded: Sequence[Mapping[str, Any]]) -> None:
        """Refuse loaded groups that differ in a setting that the servers have fixed."""
        fixed = {name for flags in self._model.rule.flags for name in flags} - {"foreach", "fused"}
        for index, (group, new) in enumerate(zip(groups, loaded, strict=True)):
            differing = sorted(name for name in fixed & new.keys() if group[name] != new[name])
            if differing:
                name = differing[0]
                raise ConfigError(
                    f"cannot load an optimizer's state: parameter group {index} has {name}={new[name]}, need"
                    f" {group[name]}; make the optimizer with the settings that it was saved with"
                )

    def _check_features(self, state: State) -> None:
        params = self._model.all_params
        for hook in self._steps.hooks:
            hook.check_load(self._model.module, {params[number]: each for number, each in state.items()})

    def _distribute(self, state: State) -> None:
        """Give the first worker's loaded state to the other workers or to the servers."""
        steps = self._steps
        if not steps.is_closed and (distribute := steps.site.update.prepare_load(self._model, state)):
            self._loop.before_collective("loads the state of an optimizer")
            distribute()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group, which starts with the first worker's values. Collective over the workers.

        Raises:
            ConfigError: the servers run the optimizer or merge local steps; their shard layout is fixed. Or the
                group has an embedding table.
        """
        steps = self._steps
        given = param_group["params"]
        steps.site.check_can_add("add a parameter group", _ADD_FIRST)
        if not isinstance(given, set):  # torch rejects a set
            given = param_group["params"] = [given] if isinstance(given, torch.Tensor) else list(given)
        params = [each[1] if isinstance(each, tuple) else each for each in given]
        for hook in steps.hooks:
            hook.check_new_group(params)
        if any(hook.has_added_group(params) for hook in steps.hooks):
            return
        self._wrapped.add_param_group(param_group)
        if not steps.is_closed:
            self._loop.before_collective("adds a parameter group")
            broadcast_tensors(self._loop.client, self.param_groups[-1]["params"])
            steps.find_parameters()

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self._wrapped!r})"


def _notifying_optimizer(original: Callable[..., None]) -> Callable[..., None]:
    """Wrap ``GradScaler.unscale_``, which the scaler's ``step`` calls unless the script has."""

    @wraps(original)
    def unscale_(scaler: torch.amp.GradScaler, optimizer: torch.optim.Optimizer) -> None:
        if scaler.is_enabled() and (notify := getattr(optimizer, "_before_unscale", None)):
            notify()
        original(scaler, optimizer)

    return uncompiled(unscale_)


def _customizes_load(optimizer: torch.optim.Optimizer) -> bool:
    """Whether an optimizer has hooks or a method of its own for ``load_state_dict``."""
    hooks = [getattr(optimizer, f"_optimizer_load_state_dict_{when}_hooks", None) for when in ("pre", "post")]
    return any(hooks) or type(optimizer).load_state_dict is not torch.optim.Optimizer.load_state_dict
