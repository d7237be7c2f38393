"""Embedding tables on servers: `make bench-embeddings`.

torch    beside torch's own in the worker's process, in one run: its time of a step over ours
peer     rows pulled and pushed beside torch.distributed.rpc as a parameter server, in one run
link     over the lab's links, as root (tests/net/netns.sh), WxS: W workers and S servers, each at a link of 1 Gb/s.
         Bytes a second of a worker's rows and their gradients, over what its link carries in one direction
wait     there, the part of the time that it waits for rows where its dense part takes DENSE_S
cache    hits of a cache of one row in a hundred, over those of the best fixed one
budget   what the rank that grows most grows by while a table of four times the budget is trained, over the budget
large    time of a look-up among 1e8 rows over one among 1e5; needs 10 GB

python tests/bench/embeddings.py [--only PART ...]
"""

from __future__ import annotations

import argparse
import os
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from net import NETNS, open_lab, run_hpcps
from runs import ROOT, Figure, launch_words, read_results, run_program

from hpcps.core.units import MiB
from hpcps.embedding.cache import HotRows
from hpcps.telemetry.reader import read_run

OUT = ROOT / "out" / "embeddings"
HERE = Path(__file__).resolve().parent
BATCH, NUM_FIELDS = 4096, 26
RATE_BAR, PEER_BAR = 0.5, 3.0
CACHE_BAR, BUDGET_BAR, LARGE_BAR = 0.95, 1.1, 1.2
WIDTHS = (16, 64)
BUDGET_BYTES = 256 * MiB

LINK_BYTES_PER_S = 125e6
LINK_BAR, WAIT_BAR = 0.8, 0.05
SIZES = ((1, 1), (2, 2))
NUM_STEPS, NUM_WARMUP = 40, 8
DENSE_S = {16: 0.1, 64: 0.4}
"""By width: three times as long as a link needs for the rows of a batch and their gradients."""


def run_pair(name: str, script: str, arguments: Sequence[str] = (), flags: Sequence[str] = ()) -> dict[str, Any]:
    """What a script finds with one worker and one server."""
    words = launch_words(2, ["--server-num", "1", "--log-dir", str(OUT / name), *flags], HERE / script, arguments)
    (found,) = read_results(run_program(words, name=name, limit_s=300, log=OUT / f"{name}.log"))
    return found


def beside_torch(width: int, *, ahead: bool) -> Figure:
    """Steps in turn with those of torch's own table."""
    name = f"width-{width}{'-ahead' if ahead else ''}"
    arguments = ["--width", str(width), *(["--ahead"] if ahead else [])]
    found = run_pair(name, "table.py", arguments)
    rate = BATCH * NUM_FIELDS / found["ours_s"] / 1e6
    moved = 2 * 4 * width * found["num_unique"] / found["ours_s"] / 1e6
    print(
        f"{name}: {1e3 * found['ours_s']:.1f} ms a step, torch's own table {1e3 * found['plain_s']:.1f} ms;"
        f" {rate:.1f} million ids/s, {moved:.0f} MB/s of rows and their gradients",
        flush=True,
    )
    return Figure(name=f"embeddings_{name.replace('-', '_')}", value=found["ratio"], bar=RATE_BAR)


def beside_peer(width: int, *, stored: bool) -> Figure:
    """Rows a second over those of torch.distributed.rpc."""
    name = f"peer-width-{width}{'-stored' if stored else ''}"
    found = run_pair(name, "peer.py", ["--width", str(width), *(["--stored"] if stored else [])])
    print(
        f"{name}: {found['ours_rows_per_s'] / 1e6:.2f} million rows/s pulled and pushed, torch.distributed.rpc"
        f" {found['theirs_rows_per_s'] / 1e6:.2f}",
        flush=True,
    )
    return Figure(name=f"embeddings_{name.replace('-', '_')}", value=found["ratio"], bar=PEER_BAR)


def over_links(width: int, num_workers: int, num_servers: int, *, dense_s: float = 0.0) -> Figure:
    """Steps in the lab: what links carry, or where the dense part takes its time, how long workers wait for rows."""
    name = f"{num_workers}x{num_servers}-width-{width}{'-dense' if dense_s else ''}"
    log = OUT / f"{name}.log"
    script = [str(HERE / "net_rows.py"), "--width", str(width), "--steps", str(NUM_STEPS), "--dense-s", str(dense_s)]
    text = run_hpcps(["--heterogeneous", "off"], script, log, num_workers=num_workers, num_servers=num_servers)
    steps = [step for step in read_run(log.with_suffix("")).steps if step.step > NUM_WARMUP]
    step_s = statistics.median(step.step_s for step in steps)
    moved = 2 * 4 * width * statistics.mean(step.num_rows for step in steps) / step_s
    wait_frac = sum(step.rows_wait_s for step in steps) / sum(step.step_s for step in steps)
    print(
        f"{name}: {1e3 * step_s:.1f} ms a step, {100 * wait_frac:.0f} % of it for rows; a worker moves"
        f" {moved / 1e6:.0f} MB/s of rows and their gradients; cores are {read_results(text)[0]['busy_frac']:.0%} busy",
        flush=True,
    )
    name = name.replace("-", "_")
    if dense_s:
        return Figure(name=f"embeddings_wait_{name}", value=wait_frac, bar=WAIT_BAR, at_most=True)
    return Figure(name=f"embeddings_link_{name}", value=moved / LINK_BYTES_PER_S, bar=LINK_BAR)


def in_lab(*, dense: bool) -> list[Figure]:
    """Those of all widths and sizes."""
    if os.geteuid() != 0:
        print("left out: steps over links, which need root for a network of their own")
        return []
    with open_lab():
        run_program([NETNS, "rate", "all", "1gbit"], name="rate", limit_s=60)
        return [over_links(width, *size, dense_s=DENSE_S[width] * dense) for width in WIDTHS for size in SIZES]


def cache(exponent: float, num_rows: int = 1_000_000) -> Figure:
    """Hits in 50 batches, after as many to learn from; a batch asks for each of its ids once."""
    rng, weights = np.random.default_rng(0), np.cumsum(np.arange(1, num_rows + 1) ** -exponent)
    spread, hot, hits = rng.permutation(num_rows), HotRows(num_rows, num_rows // 100, 1), []
    for step in range(100):
        orders = np.unique(np.searchsorted(weights, rng.random(BATCH * NUM_FIELDS) * weights[-1]))
        ids = np.sort(spread[orders])
        found, _ = hot.find(ids, 0)
        hot.keep(ids[~found], np.zeros((ids.size, 1), np.float32)[~found], step)
        hits.append((found.sum(), (orders < num_rows // 100).sum()))
    own, best = np.sum(hits[50:], axis=0)
    return Figure(name=f"embeddings_cache_zipf_{exponent}", value=own / best, bar=CACHE_BAR)


def budget() -> Figure:
    """Resident memory at its most, less that before the first step."""
    flags = ["--set", f"tables.memory_bytes={BUDGET_BYTES}", "--set", f"tables.dir={OUT}"]
    grown = run_pair("budget", "bounded_table.py", flags=flags)["grown_bytes"]
    print(f"budget: {BUDGET_BYTES // MiB} MiB; ranks grow by {[each // MiB for each in grown]}", flush=True)
    return Figure(name="embeddings_budget", value=max(grown) / BUDGET_BYTES, bar=BUDGET_BAR, at_most=True)


def large() -> Figure:
    """Look-ups as a script sees them."""
    found = run_pair("large", "large_table.py")
    print(f"large: {1e3 * found['large_s']:.1f} ms among 1e8 rows, {1e3 * found['small_s']:.1f} among 1e5", flush=True)
    return Figure(name="embeddings_large", value=found["large_s"] / found["small_s"], bar=LARGE_BAR, at_most=True)


PARTS: dict[str, Callable[[], list[Figure]]] = {
    "torch": lambda: [beside_torch(width, ahead=ahead) for width in WIDTHS for ahead in (False, True)],
    "peer": lambda: [beside_peer(width, stored=stored) for width in WIDTHS for stored in (False, True)],
    "link": lambda: in_lab(dense=False),
    "wait": lambda: in_lab(dense=True),
    "cache": lambda: [cache(1.05), cache(1.2)],
    "budget": lambda: [budget()],
    "large": lambda: [large()],
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    for figure in [figure for part in parser.parse_args().only for figure in PARTS[part]()]:
        print(figure.line())


if __name__ == "__main__":
    main()
