"""Formats the doctor's report: a summary line, then one table per group of identical hosts, failures first."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from hpcps.core.units import counted, format_bit_rate, format_bytes, format_seconds
from hpcps.launch.health import Finding, RankHealth, by_host, num_threads

__all__ = ["fold_names", "report"]

_WIDTH = 12
"""Width of the first column."""
_Ranks = Sequence[RankHealth]


def report(ranks: _Ranks, findings: Sequence[Finding]) -> str:
    """The text of the report, for all ranks of the job in rank order."""
    hosts = by_host(ranks)
    numbers = {host: [number for number, rank in enumerate(ranks) if rank.host == host] for host in hosts}
    groups: dict[object, list[str]] = {}
    for host, here in hosts.items():
        wrong = tuple((each.line, each.remedy) for each in findings if each.host == host)
        groups.setdefault((not wrong, wrong, tuple(_text_rows(here).items())), []).append(host)
    size = f"{counted(len(ranks), 'rank')} on {counted(len(hosts), 'host')}"
    failed = dict.fromkeys(each.host for each in findings)
    lines = [
        f"FAIL: {counted(len({(each.line, each.remedy) for each in findings}), 'problem')} on"
        f" {fold_names(failed)} ({size})"
        if findings
        else f"OK: {size}"
    ]
    for names in sorted(groups.values(), key=lambda names: names[0] not in failed):
        of_ranks = fold_names(str(number) for host in names for number in numbers[host])
        who = f"{len(names)} identical hosts: " if len(names) > 1 else ""
        lines += ["", f"{who}{fold_names(names)} (rank {of_ranks})"]
        lines += _table([hosts[name] for name in names], [each for each in findings if each.host in names])
    if len(ranks) == 1:
        lines += ["", "Not checked: links between hosts. Run the doctor under mpirun or srun, or with -n 4."]
    return "\n".join(lines)


def fold_names(names: Iterable[str]) -> str:
    """Abbreviate names that end in numbers: ``gn[1-3,7] login``."""
    families: dict[tuple[str, bool], list[str]] = {}
    for name in names:
        stem = name.rstrip("0123456789")
        families.setdefault((stem, name == stem), []).append(name[len(stem) :])  # gn is not one of gn[1-3]
    texts = []
    for (stem, _), numbers in families.items():
        spans: list[list[str]] = []
        for number in sorted(numbers, key=lambda digits: int(digits or -1)):
            if spans and int(number) == int(spans[-1][-1]) + 1:
                spans[-1][1:] = [number]
            else:
                spans.append([number])
        inner = ",".join("-".join(span) for span in spans)
        texts.append(f"{stem}[{inner}]" if stem and len(numbers) > 1 else stem + inner)
    return " ".join(texts)


def _table(hosts: Sequence[_Ranks], findings: Sequence[Finding]) -> Iterator[str]:
    rows = _text_rows(hosts[0])
    for name, (get, write, rest) in _NUMERIC_ROWS.items():
        values = sorted(get(ranks) for ranks in hosts)
        span = " to ".join(dict.fromkeys(write(value) for value in (values[0], values[-1])))
        if values[-1]:
            rows[name] = f"{rows[name]} {span}{rest}".strip()
    for line in dict.fromkeys([*rows, *(each.line for each in findings)]):
        if rows.get(line):
            yield f"  {line:<{_WIDTH - 1}} {rows[line]}"
        seen = set()
        for each in findings:
            if each.line == line and each.remedy not in seen:
                seen.add(each.remedy)
                need = f" ({each.need})" if each.need else ""
                yield f"  {'' if rows.get(line) else line:<{_WIDTH - 1}} FAIL: {each.got}{need}. Fix: {each.remedy}"


def _text_rows(ranks: _Ranks) -> dict[str, str]:
    """The rows that must be equal for hosts to share a table."""
    first = ranks[0]
    versions = [f"{name} {text}" for name, text in first.versions.items() if text and name != "MPI"]
    mpi = " ".join(first.versions.get("MPI", "").split()) or "none"
    by = f", by {first.launcher}" if first.launcher else ", which is enough for one process" if mpi == "none" else ""
    speed = first.speeds.get(first.interface, 0)
    kinds = dict.fromkeys(kind for rank in ranks for kind in rank.gpu_kinds)
    num_seen = len({gpu for rank in ranks for gpu in rank.gpus})
    num_cores = len({core for rank in ranks for core in rank.cores})
    return {
        "software": ", ".join(versions),
        "MPI": mpi + by,
        "network": f"{first.interface} of {speed / 1000:g} Gb/s, measured" if speed else first.interface,
        "GPUs": f"{num_seen} x {'; '.join(kinds)}" if num_seen else "none",
        "cores": f"{num_cores} for {counted(len(ranks), 'rank')}, {counted(min(num_threads(ranks)), 'thread')} each",
        "memory": "",
        "/dev/shm": "",
        "clock": "",
        "kernels": first.kernels,
        **{each.flag: f"OK, can write under {each.path}" if each.is_usable else "" for each in first.folders},
    }


_NUMERIC_ROWS: Mapping[str, tuple[Callable[[_Ranks], float], Callable[[float], str], str]] = {
    "network": (lambda ranks: max(ranks[0].rates.values(), default=0.0), format_bit_rate, ""),
    "memory": (lambda ranks: ranks[0].memory_bytes, lambda number: format_bytes(int(number)), " free"),
    "/dev/shm": (lambda ranks: ranks[0].shared_bytes, lambda number: format_bytes(int(number)), " free"),
    "clock": (lambda ranks: abs(ranks[0].clock_ahead_s), format_seconds, " from the first host's"),
}
"""The rows that vary slightly between identical hosts: (getter, formatter, suffix)."""
