"""TensorBoard scalars, indexed by samples trained on, so that batch sizes compare and resumed runs continue a curve."""

from __future__ import annotations

import logging
import os
import statistics

from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.diagnosis import Diagnosis
from hpcps.telemetry.gauges import gauges

__all__ = ["TensorBoard"]

logger = logging.getLogger(__name__)

MAX_RANKS = 8
"""With more ranks than this, only the minimum, median and maximum are written."""


class TensorBoard:
    """Writes a TensorBoard event file into a directory.

    Raises:
        LaunchError: tensorboard is not installed, or the directory is not writable.
    """

    def __init__(self, folder: str) -> None:
        self._what = f"cannot write scalars to {folder!r}"
        try:
            from tensorboard.summary import Writer

            self._writer = Writer(folder if "://" in folder else os.path.abspath(folder))
        except ImportError as error:
            raise LaunchError(
                f"{self._what}: {error}; run pip install tensorboard, or leave out --tensorboard"
            ) from error
        except OSError as error:
            raise LaunchError(f"{self._what}: {error.strerror}; pass another directory to --tensorboard") from error

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        if self._writer is None:
            return
        try:
            for gauge in gauges(progress, diagnosis):
                values = gauge.values
                all_ = gauge.values.values()
                if gauge.label == "rank" and len(values) > MAX_RANKS:
                    values = {"least": min(all_), "median": statistics.median(all_), "most": max(all_)}
                for key, value in values.items():
                    tag = f"{gauge.name}/{key}" if key else f"job/{gauge.name}"
                    self._writer.add_scalar(tag, value, progress.num_samples)
            self._writer.flush()
        except OSError as error:
            logger.warning("%s: %s; the job continues without TensorBoard", self._what, error.strerror)
            self._writer = None

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None
