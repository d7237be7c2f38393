"""What a checkpoint costs: steps with one in a hundred beside steps without, and its files beside plain h5py's.

Where the first use of a memory page is slow, single steps are long in any run, so compare the longest steps of both
sides.

python tests/bench/checkpoint.py [--rounds N]
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import time
from pathlib import Path

import h5py
import numpy as np
from runs import ROOT, Figure, launch_words, read_results, run_program

from hpcps.files.hdf5_file import read_file, write_file

OUT = ROOT / "out" / "checkpoint"
NUM_FLOATS = 50_000_000
EVERY = 50
"""Steps after which the one checkpoint is taken; the next would come after the last step."""


def measure_steps(name: str, flags: list[str]) -> dict[str, float]:
    """One run of 100 steps."""
    words = launch_words(2, [*flags, "--log-dir", str(OUT / name)], ROOT / "tests" / "bench" / "saved.py", [])
    return read_results(run_program(words, name=name, limit_s=300, log=OUT / f"{name}.log"))[0]


def plain_write(path: Path, arrays: dict[str, np.ndarray]) -> None:
    with h5py.File(path, "w") as file:
        for name, array in arrays.items():
            file[name] = array
    with open(path, "r+b") as raw:
        os.fsync(raw.fileno())


def plain_read(path: Path) -> None:
    with h5py.File(path) as file:
        for name in file:
            file[name][()]


def evict(path: Path) -> None:
    """A resume reads from the disk."""
    with open(path, "rb") as raw:
        os.posix_fadvise(raw.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def seconds(work: object, *arguments: object) -> float:
    began_s = time.monotonic()
    work(*arguments)  # type: ignore[operator]
    return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description="What a checkpoint costs.")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each kind; the median counts")
    rounds = parser.parse_args().rounds
    shutil.rmtree(OUT, ignore_errors=True)
    OUT.mkdir(parents=True)
    means, longest = [], []
    for index in range(rounds):
        plain = measure_steps(f"plain-{index}", [])
        folder = OUT / f"saved-{index}"
        flags = ["--checkpoint-dir", str(folder), "--checkpoint-every", str(EVERY), "--set", "checkpoint.keep=1"]
        saved = measure_steps(f"with-{index}", flags)
        shutil.rmtree(folder)
        means.append(saved["mean_s"] / plain["mean_s"])
        longest.append(saved["longest_s"] / saved["median_s"])
        print(
            f"steps: {1e3 * plain['mean_s']:.0f} ms without, {1e3 * saved['mean_s']:.0f} ms with; longest"
            f" {plain['longest_s'] / plain['median_s']:.2f} and {longest[-1]:.2f} medians;"
            f" while it is saved {saved['middle_s'] / saved['median_s']:.2f}"
        )
    arrays = {f"a{index}": np.random.default_rng(index).random(NUM_FLOATS // 4, np.float32) for index in range(4)}
    writes, reads = [], []
    for index in range(2 * rounds + 1):
        ours, theirs = OUT / f"ours-{index}.h5", OUT / f"plain-{index}.h5"
        plain_s, own_s = seconds(plain_write, theirs, arrays), seconds(write_file, ours, arrays)
        facts = write_file(ours, arrays)
        writes.append(plain_s / own_s)
        evict(ours)
        evict(theirs)
        reads.append(seconds(plain_read, theirs) / seconds(read_file, OUT, facts))
        ours.unlink()
        theirs.unlink()
    figures = [
        Figure(name="checkpoint_steps", value=statistics.median(means), bar=1.01, at_most=True),
        Figure(name="checkpoint_longest", value=statistics.median(longest), bar=1.3, at_most=True),
        Figure(name="checkpoint_save", value=statistics.median(writes), bar=0.8),
        Figure(name="checkpoint_load", value=statistics.median(reads), bar=0.8),
    ]
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
