"""Who turns the group's gradient into new parameters, as `Steps` sees it: the workers, or the servers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from hpcps.torch.gradients import GroupGradients
from hpcps.torch.reducer import Reducer
from hpcps.torch.trained_model import State, TrainedModel

__all__ = ["Update"]


class Update(Protocol):
    """The optimizers of a job in one of their two places. Models are named by their index."""

    @property
    def reducer(self) -> Reducer:
        """Sums the gradients for it."""

    def facts(self) -> list[float]:
        """What the other members are to hear with each summary, as many numbers on all."""

    def apply(self, gradients: GroupGradients, part: int, *, num_steps: int, run: Callable[[], object] | None) -> float:
        """Step with the group's gradient.

        Args:
            gradients: which are summed; each row of the summary begins with a member's steps and `facts`.
            part: the model.
            num_steps: that this worker's script has made.
            run: the step of the script's optimizer; None: the script skipped this batch.

        Returns: seconds that this worker waited for others.
        """

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        """As torch's. This worker alone asks."""

    def load_state(self, model: TrainedModel, state: State) -> None:
        """Go on from the first worker's optimizer state. Collective over the workers."""

    def settle(self) -> None:
        """Between two steps: all that this worker did to the parameters counts."""

    def save(self) -> dict[str, Any]:
        """Let the servers have all that a checkpoint needs; returns what they cannot hold by shard."""

    def resume(self, found: dict[str, Any]) -> None:
        """Take parameters, state and residuals of the checkpoint that the servers have read. Collective.

        Args:
            found: what a worker said of itself then, `save`'s part of either kind of update included.
        """

    def finish(self) -> None:
        """Give all workers the same, final parameters. Collective over the workers."""
