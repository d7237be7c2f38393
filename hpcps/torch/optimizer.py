"""``DistributedOptimizer``: an ordinary optimizer that steps with the gradient of all workers.

What a script sees of ``steps.py``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Literal, cast

import torch

from hpcps.embedding.specs import refuse_optimizer_state, take_weights
from hpcps.errors import ConfigError, DataError
from hpcps.server.stored_rule import stored_spec
from hpcps.torch.autograd import uncompiled
from hpcps.torch.flat import describe_parameters
from hpcps.torch.optimizer_state import check_shapes
from hpcps.torch.server_optim import describe_optimizer, needs_whole, num_moments
from hpcps.torch.sharding import Sharding, choose_servers, spread
from hpcps.torch.steps import Steps, TrainedModel
from hpcps.worker.job import Job

__all__ = ["DistributedOptimizer"]


class DistributedOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer. Collective over all ranks when made: same model on every worker.

    While the workers are one group, each steps the wrapped optimizer itself. With several groups, embedding tables,
    owned gradients or ``optimizer_on=servers`` the servers run it; the log says which, and why.

    Schedulers may be attached to it or to the wrapped optimizer: both share the parameter groups. A job may have
    several, all made before the first gradient: one for each model of a GAN, or for the parts of one model.

    Args:
        optimizer: any; servers can run those of torch.optim but LBFGS, and classes made from one. Training goes on
            from the first worker's state. While servers hold that, it is empty here.
        model: the model; its parameters and buffers start as the first worker's.
        job: the job.
        max_grad_norm: clip the global norm of the group's mean gradient to this before the push; None: do not.
        gradients: ``whole``: after backward ``p.grad`` is the group's mean gradient, as after DDP's. ``owned``: each
            member of the group keeps the part that it pushes, which saves a third of the traffic; whoever reads
            ``p.grad`` then gets an error, while clipping by this optimizer and a ``GradScaler`` work.
        loss: ``mean``: the script's loss is a mean over its samples; ``sum``: it is a sum, perhaps over a number that
            is the same for all batches, and so is the gradient of a step.
        sharding: gets a parameter's name, its elements and its updates a step, and returns the index of the server
            that shall hold it for good, or None: any, and it may move. The same on every worker. A job of one
            process has one server and does not ask.

    Raises:
        ConfigError: servers cannot run this optimizer, or not with the others, or ``sharding`` names no server.
        DataError: a parameter cannot be trained.
        PlanMismatchError: another worker built another model or optimizer.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        job: Job,
        *,
        max_grad_norm: float | None = None,
        gradients: Literal["whole", "owned"] = "whole",
        loss: Literal["mean", "sum"] = "mean",
        sharding: Sharding | None = None,
    ) -> None:
        others = job.loop.stepper
        if others is not None and others.num_uses:
            raise ConfigError(
                "cannot make another DistributedOptimizer: the job trains already; make all of them before the first"
                " gradient, or train one after the other in jobs of their own, by hpcps.run"
            )
        if max_grad_norm is not None and not max_grad_norm > 0:
            raise ConfigError(f"cannot clip to max_grad_norm {max_grad_norm}; need a number above 0 or None")
        if gradients not in ("whole", "owned"):
            raise ConfigError(f"cannot leave gradients {gradients!r}; need 'whole' or 'owned'")
        if loss not in ("mean", "sum"):
            raise ConfigError(f"cannot take a loss that is a {loss!r}; need 'mean' or 'sum'")
        take_weights(model, optimizer)
        self._wrapped = optimizer
        self._loop = job.loop
        self._max_grad_norm = max_grad_norm
        names = {id(param): name for name, param in reversed(list(model.named_parameters(remove_duplicate=False)))}
        refusal = None
        try:
            rule = describe_optimizer(optimizer)
        except ConfigError as error:
            kind = f"{type(optimizer).__module__}:{type(optimizer).__qualname__}"
            rule, refusal = stored_spec(kind, len(self.param_groups)), error
        trained = [name for name, _ in model.named_parameters()]
        whole, roles = needs_whole(optimizer), job.loop.roles
        params, specs = describe_parameters(self.param_groups, names, whole=whole)
        specs = job.loop.client.with_rules(specs, trained)
        if not roles.embedded:
            specs = choose_servers(specs, sharding, num_servers=len(roles.servers))
            if whole:
                specs = spread(specs, servers=job.loop.config.routing.servers or range(len(roles.servers)))
        self._model = TrainedModel(
            module=model,
            optimizer=optimizer,
            params=params,
            specs=specs,
            rule=rule,
            refusal=refusal,
            num_moments=num_moments(optimizer),
            owned=gradients == "owned",
            adds=loss == "sum",
        )
        models = [self._model]
        if isinstance(others, Steps):  # all models begin anew together
            for each in others.models if job.is_first and others.site.on_servers else ():
                each.load_state(others.state_dict(each)["state"], exact=True)
            models = [*others.models, *models]
        job.loop.stepper = steps = Steps(job.loop, models)
        if others is not None:
            others.close()
            steps.site.note_state()

    def __getattr__(self, name: str) -> Any:
        """All else is the wrapped optimizer's: its state, its groups, its hooks, and methods of its own."""
        if name == "_wrapped" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._wrapped, name)

    @property
    def _steps(self) -> Steps:
        """Those of the job."""
        return cast(Steps, self._loop.stepper)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """A ``GradScaler`` asks before each step."""
        if self._steps.gradients.rows.is_used:
            raise ConfigError(
                "cannot train embedding tables by a GradScaler, which sees no gradients of rows; use job.autocast() and"
                " job.backward(loss)"
            )
        self._steps.gradients.reducer.note_scaled()
        return False

    # --- what scripts call -----------------------------------------------------------------------------

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate only: a backward inside adds to the gradients and starts no exchange."""
        state = self._steps.gradients.state
        before = state.syncs
        state.set_syncs(False)
        try:
            yield
        finally:
            state.set_syncs(before)

    def set_batch_weight(self, weight: float) -> None:
        """Weigh this step's gradient by something else than samples, for example valid tokens.

        Call it before backward, on every worker of the group, in every step. The result is the weighted mean
        over all that is accumulated.

        Args:
            weight: of the next backward, 0 or more.
        """
        if not 0 <= weight < float("inf"):
            raise DataError(f"cannot weigh a batch by {weight}; need a finite number of 0 or more")
        if self._model.adds:
            raise DataError("cannot weigh a batch whose loss is a sum: it weighs itself; leave set_batch_weight out")
        self._steps.gradients.state.set_weight(float(weight))
        self._steps.gradients.reducer.note_scaled()

    @uncompiled
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forget gradients that made no step; owned ones have no elements to set to zero, and become None."""
        set_to_none = set_to_none or self._model.owned or self._steps.gradients.rows.is_used
        for param in self._model.all_params:
            if set_to_none:
                param.grad = None
            elif param.grad is not None:
                param.grad.zero_()
        self._steps.forget(self._model)

    @uncompiled
    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clip the global norm of the group's mean gradient; between backward and step. Returns the norm before."""
        return self._steps.clip(self._model, max_norm)

    @uncompiled
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step with the group's gradient; where servers do, wait as the mode says and take newer parameters."""
        steps, model = self._steps, self._model
        if steps.site.on_servers:
            return self._step_on_servers() if closure is None else self._step_on_servers(closure)
        if closure is None or model.refusal is None:
            return self._step(closure)
        # an optimizer that is not known to call its closure once, first of all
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
        """As torch's, also where servers hold the state: as it is after this worker's last step.

        Any worker may call it by itself, such as the first one to save it. Plain PyTorch loads it.
        """
        return self._steps.state_dict(self._model)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from the state of this optimizer, or of one of plain PyTorch. Collective over the workers.

        Raises:
            ConfigError: it is of another model, or of an optimizer with other settings; nothing was changed.
        """
        groups, state = state_dict["param_groups"], state_dict["state"]
        sizes, own = ([len(group["params"]) for group in each] for each in (groups, self.param_groups))
        if sizes != own:
            raise ConfigError(
                f"cannot load an optimizer's state: it has parameter groups of {sizes} parameters, need {own};"
                " make model and optimizer as when it was saved"
            )
        fixed = {name for flags in self._model.rule.flags for name, _ in flags} - {"foreach", "fused"}
        for index, (group, new) in enumerate(zip(self.param_groups, groups, strict=True)):
            unlike = sorted(name for name in fixed & new.keys() if group[name] != new[name])
            if unlike:
                raise ConfigError(
                    f"cannot load an optimizer's state: parameter group {index} has {unlike[0]}={new[unlike[0]]}, need"
                    f" {group[unlike[0]]}; make the optimizer with the settings that it was saved with"
                )
        places = {
            saved: here
            for group, new in zip(self._model.numbered_groups, groups, strict=True)
            for here, saved in zip(group["params"], new["params"], strict=True)
        }
        params = [param for group in self.param_groups for param in group["params"]]
        refuse_optimizer_state(
            self._model.module, {params[places[saved]]: kept for saved, kept in state.items() if saved in places}
        )
        state = {places.get(saved, saved): kept for saved, kept in state.items()}
        if not self._steps.site.on_servers:
            if self._model.refusal is None and not self._model.has_custom_optimizer and not needs_whole(self._wrapped):
                check_shapes(state, params)
            self._model.load(state_dict)
        self._steps.load_state(self._model, state)
        for group, new in zip(self.param_groups, groups, strict=True):
            group.update({name: value for name, value in new.items() if name != "params"})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """As torch's; the parameters begin as the first worker's. Collective over the workers.

        Raises:
            ConfigError: the servers run the optimizer, or may: their plan is made once.
        """
        self._steps.add_group(self._model, param_group)

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self._wrapped!r})"
