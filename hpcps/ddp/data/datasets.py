"""Looks at a script's dataset: whether an index means the same sample on every worker, and how long a sample is.

Reading a sample may open files or advance generators, so a dataset is first read in a child process.
"""

from __future__ import annotations

import time
import warnings
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from hpcps.torch.data.samples import digest_samples
from hpcps.torch.device.devices import cpu_default_device
from hpcps.torch.device.rng import SharedRng, read_random

__all__ = ["LengthProbe", "digest_dataset", "in_child", "probe_lengths", "random_digest", "sample_length"]

_Result = TypeVar("_Result")
_NUM_SAMPLES = 4
_TIMEOUT_S = 60.0
_STATE_DEPTH = 4
"""Levels of attributes that are compared, for a dataset inside wrappers."""
_MAX_MEMBERS = 16


class LengthProbe(NamedTuple):
    """The lengths of some samples, and the CPU time to read one."""

    lengths: list[int]
    sample_s: float


def digest_dataset(dataset: Any, indices: Sequence[Any], context: Any = "fork") -> int:
    """Return a digest of a dataset's content; 0 if its samples are random or cannot be read."""
    if known := digest_samples(dataset):
        return zlib.crc32(known.encode())
    chosen = list(indices[:: max(1, len(indices) // _NUM_SAMPLES)])
    return in_child(partial(_digest_twice, dataset, chosen), context) or 0


def probe_lengths(dataset: Any, indices: Sequence[Any], context: Any = "fork") -> LengthProbe | None:
    """Read some samples; None if that draws random numbers, changes the dataset, or gives another result next time."""
    return in_child(partial(_probe_lengths, dataset, indices), context)


def sample_length(sample: object) -> int:
    """Return the length of the longest array or list of numbers in a sample."""
    if isinstance(sample, torch.Tensor | np.ndarray):
        return len(sample) if sample.ndim else 0
    if hasattr(sample, "keys"):
        sample = list(dict(sample).values())  # type: ignore[call-overload]
    elif not isinstance(sample, list | tuple):
        return 0
    elif isinstance(sample, list) and sample and all(isinstance(each, int | float) for each in (sample[0], sample[-1])):
        return len(sample)
    return max(map(sample_length, sample), default=0)


def _probe_lengths(dataset: Any, indices: Sequence[Any]) -> LengthProbe | None:
    torch.utils.data._utils.worker._worker_info = None  # the lengths will be read in the main process
    before = random_digest(), list(_state(dataset, _STATE_DEPTH))
    rounds = []
    for _ in range(2):
        began_s = time.thread_time()
        samples = [dataset[index] for index in indices]
        lengths = list(map(sample_length, samples))
        rounds.append((time.thread_time() - began_s, lengths, _digest(samples)))
    if rounds[0][1:] != rounds[1][1:] or before != (random_digest(), list(_state(dataset, _STATE_DEPTH))):
        return None
    return LengthProbe(lengths, min(rounds)[0] / len(indices))


def random_digest() -> int:
    """Return a digest of the host's global generators."""
    of_torch, of_numpy, of_python, _ = read_random()
    return hash((of_torch.numpy().tobytes(), of_numpy[1].tobytes(), of_numpy[2], of_python))


def _state(value: object, depth: int) -> Iterator[object]:
    """Yield what shows a change of an object: a counter, a cache, a file that it has opened, a generator of its own."""
    if value is None or isinstance(value, int | float | str):
        yield repr(value)
    elif isinstance(value, torch.Generator):
        yield value.get_state().tolist()
    elif isinstance(value, np.random.Generator):
        yield repr(value.bit_generator.state)
    elif isinstance(value, np.random.RandomState):
        yield repr(value.get_state())
    elif hasattr(type(value), "getrandbits"):
        yield value.getstate()  # type: ignore[attr-defined]
    elif isinstance(value, list | tuple | dict | set):
        yield len(value)
        if depth and len(value) <= _MAX_MEMBERS:
            for each in value.values() if isinstance(value, dict) else value:
                yield from _state(each, depth - 1)
    else:
        yield id(value)
        for each in getattr(value, "__dict__", {}).values() if depth else ():
            yield from _state(each, depth - 1)


def _digest_twice(dataset: Any, indices: Sequence[Any]) -> int:
    """Return the digest of some samples if it is the same twice, from the same state of the global generators."""
    digests = set()
    for _ in range(2):
        with SharedRng(0):
            digests.add(_digest([dataset[index] for index in indices]))
    return digests.pop() if len(digests) == 1 else 0


def _digest(value: object) -> int:
    """The order of keys does not count: PyTorch Geometric's comes from a set, and so differs between processes."""
    if hasattr(value, "to_dict") and hasattr(value, "stores"):
        value = value.to_dict()
    if hasattr(value, "keys"):
        fields: dict[Any, Any] = dict(value)  # type: ignore[call-overload]
        value = [fields[key] for key in sorted(fields, key=repr)]
    if isinstance(value, list | tuple):
        return zlib.crc32(repr(list(map(_digest, value))).encode())
    return zlib.crc32(b"".join(map(_content, tree_leaves(value))))


def in_child(read: Callable[[], _Result], context: Any) -> _Result | None:
    """Return the result of a function that has run in a DataLoader worker; None if it has failed."""
    dataset: Any = [read]  # the worker passes this one sample to the collate_fn
    with cpu_default_device(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        loader = DataLoader(
            dataset,
            batch_size=None,
            num_workers=1,
            collate_fn=_call,
            multiprocessing_context=context,
            timeout=_TIMEOUT_S,
            generator=torch.Generator(),
        )
        try:
            (result,) = loader
        except Exception:  # for example samples on a GPU, which a forked process cannot use
            return None
    return result  # type: ignore[no-any-return]


def _call(read: Any) -> Any:
    return read()


def _content(leaf: object) -> bytes:
    """Return the exact values of a leaf. Computed floats may differ between CPUs, so they count only roughly."""
    if torch.is_tensor(leaf) and not leaf.is_sparse:
        leaf = (leaf.detach().float() if leaf.is_floating_point() else leaf).numpy()
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind == "f":
        return f"{leaf.shape} {np.abs(leaf).sum(dtype=np.float64):.3g}".encode()
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biu":
        return leaf.tobytes()
    return repr(leaf).encode() if isinstance(leaf, int | np.integer) else b""
