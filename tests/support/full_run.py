"""Runs the suites of ``make test-full``, and leaves out what has already passed on the same tree.

    python tests/support/full_run.py [--settings TEXT] [--records FOLDER] VERB...

Each verb is one call of make, whose PASSED_DIR lets a suite resume in its middle (passed_tests.py). The records hold
for one content of the files that git does not ignore, and for one set of settings. They are not among those files, so
they can be committed to continue on another machine.
"""

from __future__ import annotations

import argparse
import fnmatch
import hashlib
import json
import os
import shutil
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

LONG_SUITES = {
    "test-device": ("tests/device/",),
    "test-launch": ("tests/mpi_launch/", "tests/mpi/", "tests/device/"),
    "test-integrations": ("tests/integrations/", "docs/tutorial.md"),
    "test-net": ("tests/net/", "tests/mpi/"),
    "test-slurm": ("tests/slurm/",),
    "test-generated": ("tests/generated/",),
    "test-programs": (
        "tests/programs/",
        "tests/unit/ddp/",
        "tests/unit/embedding/",
        "tests/mpi_launch/test_converted_dlrm.py",
        "docs/how-to/supported-programs.md",
    ),
    "chaos": ("tests/mpi_launch/",),
}
"""The longest verbs, with the tests and pages that they read. Their records outlast other changes to `NOT_READ`."""
NOT_READ = ("docs/*", "*.md", "tests/bench/results/*", "tests/release/*", "tests/*/test_*.py")


def file_digests(records: Path) -> dict[str, str]:
    """The executable bit and the content of each file, by its path. Empty outside a git checkout."""
    if not shutil.which("git"):
        return {}
    words = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    paths = map(Path, os.fsdecode(subprocess.run(words, capture_output=True, check=False).stdout).split("\0"))
    return {
        str(path): f"{path.stat().st_mode & stat.S_IXUSR} {hashlib.sha256(path.read_bytes()).hexdigest()}"
        for path in paths
        if path.is_file() and not path.absolute().is_relative_to(records)
    }


def is_input(path: str, verb: str) -> bool:
    """Whether a file can change the outcome of a suite."""
    if verb not in LONG_SUITES or path.startswith(LONG_SUITES[verb]):
        return True
    return not any(fnmatch.fnmatch(path, pattern) for pattern in NOT_READ)


class FullRun:
    def __init__(self, settings: str, verbs: list[str], records: Path) -> None:
        self._records = records
        self._state = records / "state.json"
        self._files = file_digests(records)
        # these choose tests, or give them data without which they skip
        variables = {name: text for name, text in os.environ.items() if name.startswith(("HPCPS_", "PYTEST_ADDOPTS"))}
        self._suites = json.loads(self._state.read_text()) if self._files and self._state.exists() else {}
        resumed = []
        for verb in verbs:
            files = {path: digest for path, digest in self._files.items() if is_input(path, verb)}
            inputs = json.dumps([files, settings, variables, os.geteuid()], sort_keys=True)
            key = hashlib.sha256(inputs.encode()).hexdigest()
            if self._suites.get(verb, {}).get("key") == key:
                resumed.append(verb)
                continue
            if (self._records / verb).exists():
                shutil.rmtree(self._records / verb)
            self._suites[verb] = {"key": key, "outcomes": [], "seconds": 0}
        if resumed:
            print(f"test-full: resuming {', '.join(resumed)}; to start over, remove {self._records}")
        else:
            reason = "no earlier run had these files and settings" if self._files else "only a git checkout can resume"
            print(f"test-full: running everything: {reason}")
        self._records.mkdir(parents=True, exist_ok=True)
        self._save()

    def seconds(self, verb: str) -> int:
        """The duration of a suite, over all attempts."""
        return self._suites[verb]["seconds"]

    def is_flaky(self, verb: str) -> bool:
        """Whether a suite has both failed and passed on this tree."""
        return {"FAILED", "passed"} <= set(self._suites[verb]["outcomes"])

    def run(self, verb: str) -> str:
        """Run a suite unless it has passed, and return its outcome."""
        suite = self._suites[verb]
        changed = self._changed()
        if "passed" in suite["outcomes"] and not changed:
            return "passed earlier"
        print(f"=== make {verb}", flush=True)
        began_s = time.monotonic()
        outcome = make(verb, "" if changed else str(self._records / verb))
        suite["seconds"] += round(time.monotonic() - began_s)
        if changed := changed or self._changed():
            shutil.rmtree(self._records / verb, ignore_errors=True)
            outcome += f", but DOES NOT COUNT: {changed[0]} changed during the run"
        suite["outcomes"].append(outcome)
        self._save()
        return outcome

    def _changed(self) -> list[str]:
        return sorted({name for name, _ in self._files.items() ^ file_digests(self._records).items()})

    def _save(self) -> None:
        part = self._state.with_suffix(".part")
        part.write_text(json.dumps(self._suites, indent=1) + "\n")
        part.replace(self._state)


def make(verb: str, passed_dir: str) -> str:
    words = ["make", "--no-print-directory", "--keep-going", verb, "TIER=full", f"PASSED_DIR={passed_dir}"]
    with subprocess.Popen(words) as process:
        try:
            return "FAILED" if process.wait() else "passed"
        except KeyboardInterrupt:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the calling make passes the same signal on once more
            process.terminate()
            return "INTERRUPTED"


def main() -> int:
    parser = argparse.ArgumentParser(description="Run make verbs, except those that have passed on this tree.")
    parser.add_argument("--settings", default="", help="make's variables that change what the suites do")
    parser.add_argument("--records", type=Path, default="build/test-full", help="where to record what has passed")
    parser.add_argument("verbs", nargs="+")
    args = parser.parse_args()
    records = args.records.resolve()
    if any(records.glob("*")) and not any(records.glob("state.*")):  # the run would ignore and delete files there
        parser.error(f"cannot keep records in {records}: it holds other files; give a new folder")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    full_run = FullRun(args.settings, args.verbs, records)
    outcomes = dict.fromkeys(args.verbs, "not run")
    for verb in args.verbs:
        outcomes[verb] = full_run.run(verb)
        if outcomes[verb].startswith("INTERRUPTED"):
            break
    num_passed = sum(outcome in ("passed", "passed earlier") for outcome in outcomes.values())
    rows = [(verb, full_run.seconds(verb), outcome) for verb, outcome in outcomes.items()]
    rows.append(("test-full", sum(map(full_run.seconds, outcomes)), f"{num_passed} of {len(outcomes)} suites passed"))
    print("=== suites")
    for name, seconds, outcome in rows:
        print(f"{name:<18} {seconds // 60:3} min {seconds % 60:02} s  {outcome}")
    if flaky := list(filter(full_run.is_flaky, args.verbs)):
        print(f"test-full: these passed only after a failure on the same tree: {', '.join(flaky)}")
    return int(num_passed < len(outcomes))


if __name__ == "__main__":
    sys.exit(main())
