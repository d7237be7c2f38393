"""Records the data of each training loader in a checkpoint, and reports what has changed when the job resumes."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

from hpcps.errors import DataError
from hpcps.worker.interfaces import Fingerprints

__all__ = ["DataRecord"]

logger = logging.getLogger(__name__)


class DataRecord:
    """The sizes and digests of one worker's training loaders. Nothing is hashed before `start`.

    Args:
        warns: this worker logs the differences.
    """

    def __init__(self, *, warns: bool) -> None:
        self._warns = warns
        self._sources: weakref.WeakValueDictionary[int, Fingerprints] = weakref.WeakValueDictionary()
        self._loaders: dict[int, dict[str, Any]] = {}
        self._saved: Mapping[int, Mapping[str, Any]] | None = None
        self._used: set[int] = set()
        self._cursors: Sequence[int] = ()

    def start(self, saved: Mapping[int, Mapping[str, Any]], cursors: Sequence[int]) -> None:
        """Compare the open loaders, and those opened later, with a checkpoint's record and positions.

        Raises:
            DataError: the job resumes in the middle of an epoch of a loader whose samples have changed.
        """
        self._saved = saved
        self._cursors = cursors
        for index in self._loaders:
            self._compare(index, is_redrawn=False)

    def describe(self) -> dict[int, Mapping[str, Any]]:
        """Return the record for a checkpoint. A loader that this attempt has not used keeps its saved one."""
        return {**self._loaders, **(self._saved or {}), **{index: self._loaders[index] for index in self._used}}

    def differs(self, index: int) -> bool | None:
        """Whether a loader has other data than in the checkpoint; None if its length and digest do not tell."""
        new = self._loaders[index]
        old = (self._saved or {}).get(index, {})
        if old.get("global_batch") == new["global_batch"] and old["num_samples"] != new["num_samples"]:
            return True
        return bool(old["samples"] != new["samples"]) if old.get("samples") and new["samples"] else None

    def add(self, index: int, source: Fingerprints | None, *, sizes: tuple[int, int], is_redrawn: bool) -> None:
        """Record a new loader.

        Args:
            index: the number of the loader.
            source: hashes its samples; None for a stream.
            sizes: its samples per epoch and its global batch.
            is_redrawn: the script makes it within an epoch, so its samples may depend on the weights.
        """
        num_samples, global_batch = sizes
        self._loaders[index] = {"num_samples": num_samples, "global_batch": global_batch}
        if source is not None:
            self._sources[index] = source
        if self._saved is not None:
            self._compare(index, is_redrawn=is_redrawn)

    def begin_pass(self, index: int, *, resumes: bool) -> None:
        """Record the order of a pass. If it ``resumes`` in the middle, compare that with the saved one.

        Raises:
            DataError: it differs, and settings can restore it.
        """
        self._used |= self._loaders.keys() & {index}
        if (source := self._sources.get(index)) is None:
            return
        new = self._loaders[index]
        old = (self._saved or {}).get(index, {})
        new["order"] = source.digest_order() + source.digest_data()
        new["order_settings"] = source.order_settings
        if not resumes or old.get("samples") != new.get("samples") or old.get("order", new["order"]) == new["order"]:
            return  # `_compare` has reported other samples
        if old.get("order_settings"):
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {index}: it has another order than when the job was"
                f" saved, so samples would be repeated and omitted; finish the epoch with {old['order_settings']}"
            )
        if old["global_batch"] == new["global_batch"]:
            self._warn(
                f"loader {index} has other samples or another order than when the job was saved, so the rest of this"
                " epoch repeats some samples and omits others; seed its sampler, or register it with job.checkpoint"
            )

    def _compare(self, index: int, *, is_redrawn: bool) -> None:
        new = self._loaders[index]
        old = (self._saved or {}).get(index)
        source = self._sources.get(index)
        new["samples"] = source.digest_data() if source is not None else ""
        if old is None:
            return
        if old["global_batch"] != new["global_batch"]:
            self._warn(
                f"loader {index} has a global batch of {new['global_batch']}, had {old['global_batch']} when the job"
                " was saved"
            )
        is_mid_epoch = index < len(self._cursors) and self._cursors[index] > 0
        if old["num_samples"] != new["num_samples"]:
            if not is_mid_epoch:  # else the coordinator refuses
                self._warn(
                    f"loader {index} has {new['num_samples']} samples, had {old['num_samples']} when the job was saved"
                )
        elif old.get("samples") and new["samples"] and old["samples"] != new["samples"]:
            if is_mid_epoch and not is_redrawn:
                raise DataError(
                    f"cannot resume in the middle of an epoch of loader {index}: it has other samples than when the job"
                    " was saved; use the same data and seed its random split, or use another checkpoint directory"
                )
            self._warn(f"loader {index} has other samples than when the job was saved; if its split is random, seed it")

    def _warn(self, text: str) -> None:
        if self._warns:
            logger.warning("%s", text)
