"""The metrics that TRL's trainers gather in every micro-batch, computed once per step instead.

While the loss is computed, a gather records this worker's tensor, and returns a `_Formula` as its result. TRL's
own code then builds the formula of each metric. After the step the workers exchange the recorded tensors, and evaluate
the formulas for the first micro-batch of all ranks, then for the second, and so on: the values that torchrun logs.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, partialmethod
from typing import Any

import torch

__all__ = ["GatheredMetrics", "replaced"]


@contextmanager
def replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an instance for a while."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(owner)[name]
        vars(owner).update(before)


class _Formula:
    """A function of the gathered tensors. What TRL's metrics do not need raises `TypeError` or `AttributeError`."""

    def __init__(self, evaluate: Callable[[Sequence[torch.Tensor]], Any]) -> None:
        self.evaluate = evaluate
        self._is_guarded = False

    def _apply(self, function: Callable[..., Any], *others: Any) -> _Formula:
        operands = [each.evaluate if isinstance(each, _Formula) else _constant(each) for each in (self, *others)]
        return _Formula(lambda gathered: function(*(each(gathered) for each in operands)))

    sum = partialmethod(_apply, torch.sum)
    mean = partialmethod(_apply, torch.mean)
    min = partialmethod(_apply, torch.min)
    max = partialmethod(_apply, torch.max)
    item = partialmethod(_apply, torch.Tensor.item)
    __add__ = partialmethod(_apply, operator.add)
    __floordiv__ = partialmethod(_apply, operator.floordiv)

    def __gt__(self, other: object) -> bool:
        """Take the first branch of ``total / count if count > 0 else 0.0``; the division provides the second."""
        if type(other) is not int or other:
            raise TypeError("a gathered value is compared")
        self._is_guarded = True
        return True

    def __truediv__(self, other: object) -> _Formula:
        is_guarded = isinstance(other, _Formula) and other._is_guarded
        return self._apply(_ratio_or_zero if is_guarded else operator.truediv, other)

    def __bool__(self) -> bool:
        raise TypeError("a branch depends on a gathered value")


def _constant(value: object) -> Callable[[object], object]:
    if type(value) is not int:  # anything else may belong to one micro-batch
        raise TypeError(f"a gathered value is combined with a {type(value).__name__}")
    return lambda _: value


def _ratio_or_zero(total: Any, count: Any) -> Any:
    if count > 0:
        return total / count
    return torch.zeros(()) if isinstance(total, torch.Tensor) else 0.0


class _Appended(list[Any]):
    """The values that a micro-batch appends to a metric. A plain list replaces the earlier values."""


class GatheredMetrics:
    """The training metrics of one trainer. All its micro-batches have the same formulas."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._dtypes: list[torch.dtype] = []
        self._formulas: dict[str, list[Any]] = {}
        self._num_tokens = _Formula(lambda _: trainer._total_train_tokens)

    def record(self, compute_loss: Callable[[], Any]) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return a micro-batch's loss, and the tensors that it would have gathered.

        Raises:
            TypeError, AttributeError: the trainer uses a gathered value in an unknown way. Its metrics are unchanged.
        """
        trainer = self._trainer
        tensors: list[torch.Tensor] = []

        def gather(tensor: torch.Tensor, *, finish: Callable[[Any], Any] = lambda each: each) -> _Formula:
            index = len(tensors)
            tensors.append(tensor.detach().clone())
            return _Formula(lambda gathered: finish(gathered[index]))

        formulas: dict[str, list[Any]] = defaultdict(_Appended)
        num_tokens = _Formula(lambda _: trainer._total_train_tokens)
        with (
            replaced(trainer, _metrics={"train": formulas}, _total_train_tokens=num_tokens),
            replaced(trainer.accelerator, gather=gather, gather_for_metrics=partial(gather, finish=self._truncated)),
        ):
            loss = compute_loss()
            num_tokens = trainer._total_train_tokens
        results = [num_tokens, *(each for values in formulas.values() for each in values)]
        if not (isinstance(loss, torch.Tensor) and all(isinstance(each, _Formula) for each in results)):
            raise TypeError("a metric is not computed from gathered values")
        self._dtypes = [each.dtype for each in tensors]
        self._formulas = formulas
        self._num_tokens = num_tokens
        return loss, tensors

    def add(self, by_rank: Sequence[Sequence[list[Any]]]) -> None:
        """Log one micro-batch of every rank, given the rows of each tensor that it has recorded."""
        trainer = self._trainer
        gathered = [
            torch.tensor([row for rows in parts for row in rows], dtype=dtype, device="cpu")
            for dtype, *parts in zip(self._dtypes, *by_rank, strict=True)
        ]
        for name, formulas in self._formulas.items():
            earlier = trainer._metrics["train"][name] if isinstance(formulas, _Appended) else []
            earlier += [each.evaluate(gathered) for each in formulas]
            trainer._metrics["train"][name] = earlier
        trainer._total_train_tokens = self._num_tokens.evaluate(gathered)

    def _truncated(self, gathered: torch.Tensor) -> Any:
        """Let accelerate drop what it takes for padding at the end of a loader."""
        with replaced(self._trainer.accelerator, gather=lambda each: each):
            return self._trainer.accelerator.gather_for_metrics(gathered)
