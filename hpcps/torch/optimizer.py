"""``DistributedOptimizer``: an ordinary optimizer whose update runs on the servers.

What a script sees of ``steps.py``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Literal, cast

import torch

from hpcps.errors import ConfigError, DataError
from hpcps.torch.flat import describe_parameters
from hpcps.torch.server_optim import describe_optimizer, needs_whole, num_moments
from hpcps.torch.sharding import Sharding, choose_servers, spread
from hpcps.torch.steps import Steps, TrainedModel
from hpcps.torch.table_specs import refuse_memories, take_weights
from hpcps.worker.job import Job

__all__ = ["DistributedOptimizer"]


class DistributedOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer of torch.optim. Collective over all ranks when made: same model on every worker.

    Schedulers may be attached to it or to the wrapped optimizer: both share the parameter groups, whose numbers
    travel with every push. A job may have several, all made before the first gradient: one for each model of a GAN, or
    for the parts of one model.

    Args:
        optimizer: of torch.optim, but for LBFGS, or a class made from one. The servers go on from its
            state, the first worker's, and hold it from then on: here it is empty.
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
        others = job.course.stepper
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
        self.defaults = optimizer.defaults
        self.state = optimizer.state
        self.param_groups = optimizer.param_groups
        self._wrapped = optimizer
        self._optimizer_step_pre_hooks = optimizer._optimizer_step_pre_hooks
        self._optimizer_step_post_hooks = optimizer._optimizer_step_post_hooks
        self._course = job.course
        self._max_grad_norm = max_grad_norm
        names = {id(param): name for name, param in reversed(list(model.named_parameters(remove_duplicate=False)))}
        rule = describe_optimizer(optimizer)
        trained = [name for name, param in model.named_parameters() if param.requires_grad]
        whole, roles = needs_whole(optimizer), job.course.roles
        params, specs = describe_parameters(self.param_groups, names, whole=whole)
        specs = job.course.client.with_rules(specs, trained)
        if not roles.embedded:
            specs = choose_servers(specs, sharding, num_servers=len(roles.servers))
            if whole:
                specs = spread(specs, servers=job.course.config.routing.servers or range(len(roles.servers)))
        self._model = TrainedModel(
            module=model,
            param_groups=self.param_groups,
            params=params,
            specs=specs,
            rule=rule,
            num_moments=num_moments(optimizer),
            owned=gradients == "owned",
            adds=loss == "sum",
        )
        models, states = [self._model], [optimizer.state_dict()["state"]]
        if isinstance(others, Steps):  # the servers begin anew with all models
            known = [others.memories(each) if job.is_first else {} for each in others.models]
            models, states = [*others.models, *models], [*known, *states]
        job.course.stepper = Steps(job.course, models, states)
        optimizer.state.clear()
        if others is not None:
            others.close()

    @property
    def _steps(self) -> Steps:
        """Those of the job."""
        return cast(Steps, self._course.stepper)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """A ``GradScaler`` asks before each step."""
        if self._steps.gradients.has_rows:
            raise ConfigError(
                "cannot train embedding tables by a GradScaler, which sees no gradients of rows; use job.autocast() and"
                " job.backward(loss)"
            )
        return False

    # --- what scripts call -----------------------------------------------------------------------------

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate only: a backward inside adds to the gradients and starts no exchange."""
        gradients = self._steps.gradients
        before, gradients.sync_enabled = gradients.sync_enabled, False
        try:
            yield
        finally:
            gradients.sync_enabled = before

    def set_batch_weight(self, weight: float) -> None:
        """Weigh this step's gradient by something else than samples, for example valid tokens.

        Call it before backward, on every worker of the group, in every step. The result is the weighted mean
        over all that is accumulated.

        Args:
            weight: of the next backward, 0 or more.
        """
        if not 0 <= weight < float("inf"):
            raise DataError(f"cannot weigh a batch by {weight}; need a finite number of 0 or more")
        if self._steps.gradients.adds:
            raise DataError("cannot weigh a batch whose loss is a sum: it weighs itself; leave set_batch_weight out")
        self._steps.gradients.custom_weight = float(weight)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forget gradients that were not pushed; owned ones have no elements to set to zero, and become None."""
        set_to_none = set_to_none or self._model.owned or self._steps.gradients.has_rows
        for param in self._model.params:
            if set_to_none:
                param.grad = None
            elif param.grad is not None:
                param.grad.zero_()
        self._steps.forget(self._model)

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clip the global norm of the group's mean gradient; between backward and step. Returns the norm before."""
        return self._steps.clip(self._model, max_norm)

    @torch.optim.Optimizer.profile_hook_step
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Push the group's gradient, wait as the mode says, and take newer parameters."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._steps.step(self._model, max_grad_norm=self._max_grad_norm)
        return loss

    step.hooked = True  # type: ignore[attr-defined]  # torch need not do it again

    def state_dict(self) -> dict[str, Any]:
        """As torch's, moments included: they come from the servers, as they are after this worker's last step.

        Any worker may call it by itself, such as the first one to save it. Plain PyTorch loads it.
        """
        self._steps.warn_of_tables(self._model)
        groups = self._wrapped.state_dict()["param_groups"]
        return {"state": self._steps.memories(self._model), "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from what this optimizer, or one of plain PyTorch, remembered. Collective over the workers.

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
        refuse_memories(self._model.module, {params[places[saved]]: kept for saved, kept in state.items()})
        self._steps.remember(self._model, {places[saved]: kept for saved, kept in state.items()})
        for group, new in zip(self.param_groups, groups, strict=True):
            group.update({name: value for name, value in new.items() if name != "params"})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Refused: the servers' plan is made once."""
        raise ConfigError(
            "cannot add a parameter group to DistributedOptimizer: the servers hold the tensors that it was made with;"
            " give all parameter groups to the wrapped optimizer first"
        )

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self._wrapped!r})"
