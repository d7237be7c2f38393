"""The adapter for transformers: import ``Trainer`` from here, before making ``TrainingArguments``."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from hpcps.ddp.micro.accelerate_loop import needs_equal_counts
from hpcps.ddp.micro.trainer_loop import deferred_steps
from hpcps.errors import ConfigError, NotBuiltError
from hpcps.integrations import ddp
from hpcps.integrations.accelerate import check_data_parallel

try:
    import transformers
except ImportError as error:
    raise NotBuiltError(f"cannot use transformers: {error}; pip install 'hpcps[transformers]'") from error

__all__ = ["Trainer"]


def _weighted(compute_loss: Callable[..., Any]) -> Callable[..., Any]:
    """Weight the result of the outermost ``compute_loss``, which may add terms to that of its base class."""

    @functools.wraps(compute_loss)
    def wrapper(trainer: Trainer, *args: Any, **kwargs: Any) -> Any:
        weighs = trainer._weighs
        trainer._weighs = False
        loss = compute_loss(trainer, *args, **kwargs)
        return ddp.weighted(loss) if weighs else loss

    return wrapper


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A ``Trainer`` whose training batches follow the workers' throughput. It takes the same arguments.

    For another trainer class, derive from both: ``class Balanced(Trainer, Seq2SeqTrainer): ...``.

    Args:
        micro_batches: with ``gradient_accumulation_steps``, a faster worker runs more batches per step in place of
            larger ones, so it needs no more memory. That is the default from 4 accumulation steps on, or from as many
            as a batch has samples.

    Example:
        Trainer(model=model, args=TrainingArguments("out"), train_dataset=dataset).train()
    """

    _weighs = False

    def __init__(self, *args: Any, micro_batches: bool | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        check_data_parallel(self.accelerator)
        if micro_batches and (reason := needs_equal_counts(self.accelerator, self.args.gradient_accumulation_steps)):
            raise ConfigError(f"cannot use micro_batches=True: {reason}")
        self._micro_batches = micro_batches

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.compute_loss is not Trainer.compute_loss:
            cls.compute_loss = _weighted(cls.compute_loss)  # type: ignore[method-assign]

    def train(self, *args: Any, **kwargs: Any) -> Any:
        if ddp.SESSION is None:
            return super().train(*args, **kwargs)
        with deferred_steps(self, ddp.SESSION, attach=ddp.attach):
            return super().train(*args, **kwargs)

    def get_train_dataloader(self) -> Any:
        return ddp.balance_loader(super().get_train_dataloader())

    def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        ddp.attach(model)
        self._weighs = True
        return super().training_step(model, *args, **kwargs)

    @_weighted
    def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
        return super().compute_loss(*args, **kwargs)
