"""The adapter for transformers: import ``Trainer`` from this module, before making ``TrainingArguments``."""

from __future__ import annotations

from typing import Any

from hpcps.ddp.micro.steps import needs_equal_counts
from hpcps.errors import ConfigError, NotBuiltError
from hpcps.integrations.accelerate import check_data_parallel

try:
    import transformers
except ImportError as error:
    raise NotBuiltError(f"cannot use transformers: {error}; pip install 'hpcps[transformers]'") from error

__all__ = ["Trainer"]


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A ``Trainer`` whose work follows the workers' throughput. It takes the same arguments.

    For another trainer class, derive from both: ``class Balanced(Trainer, Seq2SeqTrainer): ...``.

    Args:
        micro_batches: with ``gradient_accumulation_steps``, a faster worker runs more batches per step. True declares
            that it does not matter which worker runs a batch. By default, batches are reassigned only for the trainers
            that hpcps knows.

    Example:
        Trainer(model=model, args=TrainingArguments("out"), train_dataset=dataset).train()
    """

    def __init__(self, *args: Any, micro_batches: bool | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        check_data_parallel(self.accelerator)
        if micro_batches and (reason := needs_equal_counts(self.accelerator, self.args.gradient_accumulation_steps)):
            raise ConfigError(f"cannot use micro_batches=True: {reason}")
        self._micro_batches = micro_batches
