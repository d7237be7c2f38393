"""What ``hpcps plan`` prints: the forecast, which changes are worth making, and the command to use."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Sequence
from typing import Any

from hpcps.core.units import counted, format_bytes, format_seconds
from hpcps.errors import PlanError
from hpcps.forecast.scenario import Forecast, Scenario, forecast

__all__ = ["as_text", "make_forecast"]

WORTH_FRAC = 0.05
"""A change is worth making if it speeds up the way to a loss by more than this."""


def make_forecast(scenario: Scenario) -> dict[str, Any]:
    """Return the forecast, the gain of the slowest hardware, of another server and of int8, and the command."""
    found = forecast(scenario)
    batch = scenario.global_batch
    cluster = scenario.cluster

    def row(seconds: float, **more: float) -> dict[str, float]:
        return {"step_s": seconds, "samples_per_s": batch / seconds, "over_ddp": found.ddp_s / seconds, **more}

    words = ["hpcps", "launch", "--worker-num", len(scenario.fits), "--server-num", len(cluster.servers)]
    words += ["--ddp" if scenario.is_ddp else "--heterogeneous"]
    words += [] if scenario.is_ddp and found.best_mode == "sync" else ["--sync-mode", found.best_mode]
    words += ["--compression", f"*={scenario.codec}"] if scenario.codec else []
    slow = scenario.slowest_workers()
    far = scenario.workers_on_slow_links()
    has_network = len(cluster.hosts) > 1
    return {
        "num_workers": len(scenario.fits),
        "num_servers": len(cluster.servers),
        "num_hosts": max(1, len(cluster.hosts)),
        "model_bytes": int(cluster.raw_bytes),
        "global_batch": batch,
        "batch_sizes": found.batch_sizes,
        "compute_s": found.compute_s,
        "ddp": row(found.ddp_s),
        "modes": {
            mode: row(each.seconds, num_groups=each.num_groups, local_steps=each.period, step_factor=each.step_factor)
            for mode, each in found.modes.items()
        },
        "recommended": found.best_mode,
        "limit": found.limit,
        "slowest_workers": _keeping(slow, scenario, found),
        "slowest_links": _keeping(far, scenario, found) if far != slow else None,
        "another_server": _advice(found.best_cost_s / forecast(scenario.with_another_server()).best_cost_s),
        "int8": _int8_in_sync_mode(scenario, found) if has_network and scenario.codec in ("", "none") else None,
        "notes": scenario.notes,
        "command": shlex.join([*map(str, words), "train.py"]),
    }


def _advice(gain: float) -> dict[str, object]:
    return {"gain": gain, "is_worth_it": gain > 1 + WORTH_FRAC}


def _int8_in_sync_mode(scenario: Scenario, found: Forecast) -> dict[str, object]:
    compressed = forecast(dataclasses.replace(scenario, codec="int8"), modes=["sync"])
    return _advice(found.modes["sync"].seconds / compressed.best_s)


def _keeping(ranks: Sequence[int], scenario: Scenario, found: Forecast) -> dict[str, object] | None:
    """The throughput with some workers over that without them."""
    if not ranks:
        return None
    try:
        return {"workers": ranks, **_advice(forecast(scenario.without(ranks)).best_cost_s / found.best_cost_s)}
    except PlanError:  # the others' memory does not hold the batch
        return {"workers": ranks, "gain": None, "is_worth_it": True}


def as_text(result: dict[str, Any]) -> str:
    """Render the result of `make_forecast`."""
    sizes = " to ".join(map(str, sorted({min(result["batch_sizes"]), max(result["batch_sizes"])})))
    lines = [
        f"workers {result['num_workers']}, servers {result['num_servers']}, hosts {result['num_hosts']},"
        f" model {format_bytes(result['model_bytes'])}, global batch {result['global_batch']}"
        f" in local batches of {sizes}",
        "",
        f"{'':8}{'step':>10}{'samples/s':>12}{'vs DDP':>8}{'groups':>8}{'steps vs sync':>17}",
    ]
    for name, row in {"DDP": result["ddp"], **result["modes"]}.items():
        rate = f"{row['samples_per_s']:,.{0 if row['samples_per_s'] >= 100 else 2}f}"
        cells = f"{format_seconds(row['step_s']):>10}{rate:>12}{row['over_ddp']:>8.2f}{row.get('num_groups', ''):>8}"
        cells += f"{row['step_factor']:>17.2f}" if row.get("step_factor", 1) != 1 else " " * 17
        lines.append(f"{name:8}{cells}{'  recommended' if name == result['recommended'] else ''}".rstrip())
    lines += ["", f"limit: {result['limit']}; balanced compute takes {format_seconds(result['compute_s'])}"]
    for key, what in (("slowest_workers", "slowest workers"), ("slowest_links", "workers on the slowest links")):
        if (advice := result[key]) is not None:
            lines.append(f"{what} ({len(advice['workers'])}): {_verdict(advice, remove='leave them out')}")
    where = " on a host of its own" if result["num_hosts"] > 1 else ""
    lines.append(f"another server{where}: {_verdict(result['another_server'])}")
    if result["int8"] is not None and result["int8"]["is_worth_it"]:
        lines.append(f"int8 compression in sync mode: {_verdict(result['int8'])}")
    if period := result["modes"][result["recommended"]]["local_steps"]:
        lines.append(f"the groups merge every {counted(period, 'local step')}")
    if result["recommended"] != "sync":
        lines.append("'steps vs sync' (to reach the same loss) was measured on small models; check it on yours")
    return "\n".join([*lines, *result["notes"], "", "to run this job:", result["command"]])


def _verdict(advice: dict[str, Any], *, remove: str = "") -> str:
    gain = advice["gain"]
    if gain is None:
        return "needed, because the global batch does not fit in the other workers' memory"
    if remove and 1 / gain > 1 + WORTH_FRAC:
        return f"{remove}, for {1 / gain:.2f} times the throughput"
    worth = "worth" if advice["is_worth_it"] else "not worth"
    if remove:
        return f"{worth} keeping, {gain:.2f} times the throughput of a job without them"
    return f"{worth} adding, {gain:.2f} times the throughput"
