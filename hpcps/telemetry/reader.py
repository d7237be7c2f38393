"""Reads the event files of a run into the types of `hpcps.core.events`.

A rank may have been killed at any time, so an incomplete last line is ignored. Unknown event types are skipped. Any
other mismatch raises an error that names the file and line.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Union, get_args, get_type_hints

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.core import events as schema
from hpcps.core.events import EVENT_VERSION, Event, RunEvent, StepEvent
from hpcps.errors import DataError, HpcpsError
from hpcps.telemetry.event_log import Steps, as_steps, join_steps, read_steps

__all__ = ["RunEvents", "RunReader", "SILENT_S", "STRETCH_STEPS", "read_run"]

STRETCH_STEPS = 100
"""Length of each block of consecutive steps when a rank's steps are subsampled."""
SILENT_S = 60.0
"""Time allowed for a network file system to show another host's writes."""

_RENAMED = {
    "survive": "fault_tolerant",
    "capacity.follow": "rebalance",
    "partition.min_share": "min_batch_size",
    "partition.max_share": "max_batch_size",
    "routing.move": "migrate",
    "staleness.patience": "pull_wait_frac",
    "staleness.patience_s": "pull_wait_s",
    "comm.sums": "intra_node_reduce",
    "comm.num_slots": "max_inflight_pushes",
    "comm.pushes_at_once": "max_inflight_pushes",
    "comm.silence_s": "heartbeat_timeout_s",
    "compression.replies": "responses",
    "data.plan_steps": "lease_steps",
}
_PACKED = re.compile(r"(^|=)\s*packed\s*$", re.IGNORECASE)

_VERSION_2 = 2

_HEAD = ("v", "t_s", "rank", "role", "event")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunEvents:
    """All events of a run. Steps are ordered by rank and step, other events by time."""

    folder: Path
    steps: Steps = field(default_factory=lambda: as_steps(()))
    shares: tuple[schema.SharesEvent, ...] = ()
    groupings: tuple[schema.GroupingEvent, ...] = ()
    groupings_fixed: tuple[schema.GroupingFixedEvent, ...] = ()
    groupings_kept: tuple[schema.GroupingKeptEvent, ...] = ()
    capacities: tuple[schema.CapacityEvent, ...] = ()
    links: tuple[schema.LinksEvent, ...] = ()
    changes: tuple[schema.ChangeEvent, ...] = ()
    costs: tuple[schema.CostsEvent, ...] = ()
    routes: tuple[schema.RouteEvent, ...] = ()
    moves: tuple[schema.MovedEvent, ...] = ()
    row_moves: tuple[schema.RowsEvent, ...] = ()
    guards: tuple[schema.GuardEvent, ...] = ()
    stale: tuple[schema.StaleEvent, ...] = ()
    codecs: tuple[schema.CodecEvent, ...] = ()
    optimizers: tuple[schema.OptimizerEvent, ...] = ()
    exchanges: tuple[schema.ExchangeEvent, ...] = ()
    paths: tuple[schema.PathEvent, ...] = ()
    scripts: tuple[schema.ScriptEvent, ...] = ()
    topologies: tuple[schema.TopologyEvent, ...] = ()
    not_finite: tuple[schema.NotFiniteEvent, ...] = ()
    loads: tuple[schema.LoadEvent, ...] = ()
    servers: tuple[schema.ServerEvent, ...] = ()
    networks: tuple[schema.NetworkEvent, ...] = ()
    progress: tuple[schema.ProgressEvent, ...] = ()
    runs: tuple[schema.RunEvent, ...] = ()
    summaries: tuple[schema.SummaryEvent, ...] = ()
    traces: tuple[schema.TraceEvent, ...] = ()
    ends: tuple[schema.EndEvent, ...] = ()

    @property
    def events(self) -> list[Event]:
        """All events except steps, grouped by type."""
        return [event for name in _FIELDS.values() for event in getattr(self, name)]

    @property
    def is_finished(self) -> bool:
        """True if every rank that wrote a file finished normally."""
        if self.runs and self.runs[0].version == _VERSION_2:  # it has no end event; servers write theirs last
            return len(self.servers) >= max(1, sum(run.role == "server" for run in self.runs))
        return len(self.ends) == len(self.runs)

    @property
    def last_s(self) -> float:
        """Wall-clock time of the latest event."""
        newest = (event.t_s for name in _FIELDS.values() for event in getattr(self, name)[-1:])
        return float(self.steps.t_s.max(initial=max(newest)))

    def is_alive(self, now_s: float) -> bool:
        """True unless the run has finished, or has been silent for so long that it was probably killed."""
        return not self.is_finished and now_s - self.last_s < SILENT_S + 3 * float(self.steps.step_s[-1:].sum())

    @property
    def decisions(self) -> list[Event]:
        """The decisions and detected changes, in time order."""
        kinds = (
            self.shares, self.groupings, self.groupings_fixed, self.changes, self.costs, self.routes, self.row_moves,
            self.guards, self.stale, self.codecs, self.optimizers, self.exchanges, self.not_finite, self.paths,
            self.groupings_kept, self.scripts, [each for each in self.topologies if each.uplink_bytes_per_s],
        )  # fmt: skip
        return sorted((event for kind in kinds for event in kind), key=lambda event: event.t_s)

    def by_rank(self) -> dict[int, Steps]:
        """Return the steps of each worker that has any."""
        bounds = np.flatnonzero(np.diff(self.steps.rank, prepend=-1, append=-1))
        return {
            int(self.steps.rank[begin]): self.steps[begin:end].view(np.recarray)
            for begin, end in itertools.pairwise(bounds)
        }


_FIELDS = {
    get_args(hint)[0]: name for name, hint in get_type_hints(RunEvents).items() if name not in ("folder", "steps")
}
_KINDS: dict[object, type[Event]] = {kind.__struct_config__.tag: kind for kind in (*_FIELDS, StepEvent)}
_DECODER: msgspec.json.Decoder[Any] = msgspec.json.Decoder(Union[(*_FIELDS, StepEvent)])


class _Head(msgspec.Struct):
    """The fields that identify the format of a line."""

    event: str
    version: int = 0
    v: int = 0  # the name of `version` in formats 1 and 2


_HEADS = msgspec.json.Decoder(_Head)


def read_run(folder: Path | str, *, most_steps: int = 0) -> RunEvents:
    """Read the events of a run once; see `RunReader.read`."""
    return RunReader(Path(folder)).read(most_steps=most_steps)


class RunReader:
    """Reads a run directory incrementally; each line is parsed once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files: dict[Path, _RankFile] = {}

    def read(self, *, most_steps: int = 0) -> RunEvents:
        """Return all events so far. If the directory has files of several runs, only the newest run is read.

        Args:
            most_steps: maximum steps per rank, in blocks spread over the run that include the latest; 0: all.

        Raises:
            DataError: the directory has no event, a file is unreadable, or a line is invalid.
        """
        paths = self._folder.glob("events-r*.jsonl")
        self._files = {path: self._files.get(path) or _RankFile(path) for path in paths}
        files = sorted((file for file in self._files.values() if file.read_new()), key=lambda file: file.run.rank)
        if not files:
            raise DataError(
                f"cannot read run {str(self._folder)!r}: got no event, need files events-r000.jsonl and so on; pass the"
                " run's --log-dir, or try again once its job is training. A single process writes events only if it is"
                " started with --log-dir"
            )
        newest = max((file.run for file in files), key=lambda run: run.began_s)
        files = [file for file in files if _is_same_run(file.run, newest)]
        began_s = newest.began_s
        found: dict[str, Any] = {name: [] for name in _FIELDS.values()}
        for event in sorted((event for file in files for event in file.events), key=lambda event: event.t_s):
            found[_FIELDS[type(event)]].append(event)
        tables = ([file.steps, *read_steps(self._folder, rank=file.run.rank, began_s=began_s)] for file in files)
        steps = join_steps(part for own in tables for part in _subsample(own, most_steps))
        return RunEvents(folder=self._folder, steps=steps, **{name: tuple(events) for name, events in found.items()})


def _is_same_run(first: RunEvent, second: RunEvent) -> bool:
    """In format 2 each rank has its own start time, and only a run with more ranks leaves files behind."""
    if first.version == second.version == _VERSION_2:
        return first.world_size == second.world_size
    return first.began_s == second.began_s


def _subsample(tables: Sequence[npt.NDArray[Any]], most_steps: int) -> Sequence[npt.NDArray[Any]]:
    """Subsample consecutive tables in evenly spaced blocks of rows."""
    *begins, total = itertools.accumulate(map(len, tables), initial=0)
    if not 0 < most_steps < total:
        return tables
    length = min(STRETCH_STEPS, most_steps)
    firsts = np.linspace(total - length, 0, most_steps // length, dtype=int)[::-1]
    rows = np.add.outer(firsts, np.arange(length)).ravel()
    parts = np.split(rows, np.searchsorted(rows, begins[1:]))
    return [table[part - begin] for table, part, begin in zip(tables, parts, begins, strict=True)]


class _RankFile:
    """The events read so far from one rank's file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._begin(b"")

    def _begin(self, first: bytes) -> None:
        self._first = first
        self._num_bytes = self._num_lines = 0
        self._is_v2 = False
        self.events: list[Event] = []
        self.steps = as_steps(())

    @property
    def run(self) -> RunEvent:
        assert isinstance(self.events[0], RunEvent)  # guaranteed by `_check_format`
        return self.events[0]

    def read_new(self) -> bool:
        """Read new lines, starting over if another run now writes the file. Return True if there are any events."""
        try:
            with self._path.open("rb") as file:
                if (first := file.readline()) != self._first:
                    self._begin(first)
                file.seek(self._num_bytes)
                text = file.read()
        except FileNotFoundError:  # a new run has just archived it
            return False
        except OSError as error:
            raise DataError(
                f"cannot read events of {str(self._path)!r}: {error.strerror}, need read permission; ask the owner to"
                f" run chmod a+r {shlex.quote(str(self._path))}"
            ) from error
        text = text.partition(b"\0")[0]  # a crashed host or a network file system can leave zeros at the end
        if text := text[: text.rfind(b"\n") + 1]:
            if not self._num_lines:
                self._check_format(text.partition(b"\n")[0])
            new = self._decode_lines(text)
            self.events += [event for event in new if not isinstance(event, StepEvent)]
            self.steps = join_steps([self.steps, as_steps(event for event in new if isinstance(event, StepEvent))])
            self._num_bytes += len(text)
            self._num_lines += text.count(b"\n")
        return bool(self.events)

    def _check_format(self, first: bytes) -> None:
        place = f"{str(self._path)!r} line 1"
        head = _decode(_HEADS.decode, first, place)
        self._is_v2 = (head.event, head.v) == ("run", _VERSION_2)
        if (head.event, head.version) != ("run", EVENT_VERSION) and not self._is_v2:
            raise _format_error(
                place, f"event {head.event!r} of version {head.version or head.v}", "another hpcps wrote it"
            )

    def _decode_lines(self, text: bytes) -> list[Event]:
        if not self._is_v2:
            first, _, rest = text.partition(b"\n")
            with contextlib.suppress(msgspec.MsgspecError, HpcpsError, ValueError):
                return [event for event in (_decode_known(first), *_DECODER.decode_lines(rest)) if event is not None]
        decode = _decode_v2 if self._is_v2 else _decode_known  # locate a bad line, and skip unknown events
        numbered = enumerate(text.split(b"\n")[:-1], self._num_lines + 1)
        events = (_decode(decode, line, f"{str(self._path)!r} line {number}") for number, line in numbered)
        return [event for event in events if event is not None]


def _decode_known(line: bytes) -> Event | None:
    return _to_event(msgspec.json.decode(line)) if _HEADS.decode(line).event in _KINDS else None


def _to_event(fields: dict[str, Any]) -> Event | None:
    if fields["event"] == "run" and isinstance(fields.get("config"), dict):
        fields["config"] = current_settings(fields["config"])
    return msgspec.convert(fields, _KINDS[fields["event"]], str_keys=True) if fields["event"] in _KINDS else None


def _decode(decode: Callable[[bytes], Any], line: bytes, place: str) -> Any:
    try:
        return decode(line)
    except (msgspec.MsgspecError, HpcpsError, ValueError) as error:
        raise _format_error(place, f"{line[:60]!r}", str(error)) from error


def _format_error(place: str, got: str, why: str) -> DataError:
    return DataError(
        f"cannot read events of {place}: got {got}, need one of event format {EVENT_VERSION} ({why}); remove it, or"
        " read it with the hpcps that wrote it"
    )


# Translates the settings in a stored ``run`` event, which keep the names of the version that wrote them.


def current_settings(stored: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """The stored settings under today's names. Those that no longer exist stay, and the decoder ignores them."""
    current = {}
    for name, value in stored.items():
        name = _RENAMED.get(prefix + name, name)
        current[name] = current_settings(value, f"{name}.") if isinstance(value, dict) else value
    if prefix == "compression.":  # the codec packed was lossless, as none is
        for name in current.keys() & {"rules", "auto_codecs"}:
            current[name] = list(dict.fromkeys(_PACKED.sub(r"\1none", text) for text in current[name]))
    if prefix == "routing." and current.get("spare_frac") == 0:
        current["migrate"] = False
    return current


# Translates lines of event format 2, which version 0.1 wrote at first, into the fields of today's events.
#
# That format has no progress, network or end events, and no start time that all ranks share.


def _decode_v2(line: bytes) -> Event | None:
    """Parse one line; None if today's format has no such event.

    Raises:
        ValueError: the line is not an event of format 2.
    """
    fields = json.loads(line)  # msgspec would reject the NaN and Infinity that this format allows
    try:
        if fields["v"] != _VERSION_2:
            raise ValueError(f"a line of format {fields['v']} in a file of format {_VERSION_2}")
        fields = {**fields, "event": str(fields["event"]), **_new_fields(fields)}
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"a field is missing or has the wrong type: {error}") from error
    return _to_event(fields)


def _new_fields(old: dict[str, Any]) -> dict[str, Any]:
    match old["event"]:
        case "run":
            return {"version": _VERSION_2, "began_s": old["t_s"]}
        case "summary":
            values = {name: value for name, value in old.items() if name not in _HEAD}
            return {"values": {name: value if math.isfinite(value) else None for name, value in values.items()}}
        case "capacity":
            unknown = [0.0] * len(old["workers"])
            return {"per_sample_error_s": unknown, "known_samples": unknown, "most_samples": unknown}
        case "costs":
            return {"error_frac": old["error"]}
        case "stale":
            return {"num_groups": old["groups"]}
    return {}
