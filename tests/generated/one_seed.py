"""Print the script of a seed, or run some seeds and say what is wrong.

python tests/generated/one_seed.py 17
python tests/generated/one_seed.py --run 17 18
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))

from script_choices import choose
from script_source import source


def run(seed: int) -> bool:
    """Run a seed in a new folder, which stays; return whether all is right."""
    from script_checks import faults, summary
    from script_runs import run_both

    choices = choose(seed)
    folder = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-"))
    print(f"seed {seed} in {folder}: {choices}", flush=True)
    began_s = time.monotonic()
    try:
        job, oracle = run_both(choices, folder)
    except AssertionError as error:
        found = [str(error)]
    else:
        print(summary(choices, job, oracle))
        found = faults(choices, job, oracle)
    verdict = f"FAIL: {'; '.join(found)}" if found else "OK"
    print(f"seed {seed}, {time.monotonic() - began_s:.0f} s: {verdict}\n", flush=True)
    return not found


def main() -> int:
    parser = argparse.ArgumentParser(description="Print or run generated training scripts.")
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--run", action="store_true", help="run them under hpcps and torchrun, and compare")
    args = parser.parse_args()
    if args.run:
        return int([run(seed) for seed in args.seeds].count(False) > 0)
    for seed in args.seeds:
        print(f"# seed {seed}: {choose(seed)}\n{source(choose(seed))}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
