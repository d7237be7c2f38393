"""The interface of the parameter update, which runs either on the workers or on the servers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.model.trained_model import State, TrainedModel
from hpcps.torch.reduce.reducer import Reducer
from hpcps.worker.columns import Fields

__all__ = ["Update", "own_state"]


def own_state(model: TrainedModel) -> State:
    """Return the state that the script's optimizer holds, without running its ``state_dict`` hooks."""
    state = model.optimizer.state
    return {number: state[param] for number, param in enumerate(model.all_params) if state.get(param)}


class Update(Protocol):
    """Runs the optimizers of a job: `WorkerUpdate` or `ServerUpdate`."""

    @property
    def reducer(self) -> Reducer:
        """The reducer that sums gradients for this update."""

    def facts(self) -> Fields:
        """Return the extra numbers for each summary."""

    def apply(
        self, gradients: GroupGradients, optimizer_index: int, *, num_steps: int, run: Callable[[], object] | None
    ) -> float:
        """Step an optimizer with the group's gradient.

        Args:
            gradients: are reduced; `GroupSum.facts` has the members' `facts`.
            optimizer_index: the optimizer.
            num_steps: optimizer steps of this worker's script so far.
            run: steps the script's optimizer; None if the script skipped this batch.

        Returns: seconds that this worker waited for other ranks.
        """

    def state_of(self, model: TrainedModel) -> State:
        """Return the optimizer's state, without running its hooks. Not collective."""

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        """Return the optimizer's ``state_dict``. Not collective."""

    def prepare_load(self, model: TrainedModel, state: State) -> Callable[[], None] | None:
        """Check an optimizer state; return the collective call that distributes the first worker's, if any."""

    def settle(self) -> None:
        """Between two steps, make all of this worker's changes to the parameters take effect."""

    def finish(self) -> None:
        """Give all workers the same final parameters. Collective over the workers."""
