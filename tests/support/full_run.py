"""Runs the suites of ``make test-full``, and leaves out what has already passed on the same tree.

    python tests/support/full_run.py [--settings TEXT] VERB...

Each verb is one call of make, whose PASSED_DIR lets a suite resume in its middle (passed_tests.py). The records are in
build/test-full. They hold for one content of the files that git does not ignore, and for one set of settings.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

RECORDS = Path("build/test-full").resolve()
STATE = RECORDS / "state.json"


def file_digests() -> dict[str, str]:
    """The mode and content of each file, by its path. Empty outside a git checkout."""
    if not shutil.which("git"):
        return {}
    words = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    paths = map(Path, os.fsdecode(subprocess.run(words, capture_output=True, check=False).stdout).split("\0"))
    return {
        str(path): f"{path.stat().st_mode:o} {hashlib.sha256(path.read_bytes()).hexdigest()}"
        for path in paths
        if path.is_file()
    }


class FullRun:
    def __init__(self, settings: str) -> None:
        self._files = file_digests()
        # these choose tests, or give them data without which they skip
        variables = {name: text for name, text in os.environ.items() if name.startswith(("HPCPS_", "PYTEST_ADDOPTS"))}
        inputs = json.dumps([self._files, settings, variables, os.geteuid()], sort_keys=True)
        key = hashlib.sha256(inputs.encode()).hexdigest()
        self._state = json.loads(STATE.read_text()) if STATE.exists() else {}
        if self._files and self._state.get("key") == key:
            print(f"test-full: resuming; to start over, remove {RECORDS}")
            return
        reason = "no earlier run had these files and settings" if self._files else "only a git checkout can resume"
        print(f"test-full: running everything: {reason}")
        if RECORDS.exists():
            shutil.rmtree(RECORDS)
        RECORDS.mkdir(parents=True)
        self._state = {"key": key, "passed": [], "failed": [], "seconds": {}}
        self._save()

    def seconds(self, verb: str) -> int:
        """The duration of a suite, over all attempts."""
        return self._state["seconds"].get(verb, 0)

    def flaky(self) -> list[str]:
        """The suites that have both failed and passed on this tree."""
        return [verb for verb in self._state["passed"] if verb in self._state["failed"]]

    def run(self, verb: str) -> str:
        """Run a suite unless it has passed, and return its outcome."""
        changed = self._changed()
        if verb in self._state["passed"] and not changed:
            return "passed earlier"
        print(f"=== make {verb}", flush=True)
        began_s = time.monotonic()
        outcome = make(verb, "" if changed else str(RECORDS / verb))
        self._state["seconds"][verb] = self.seconds(verb) + round(time.monotonic() - began_s)
        if changed := changed or self._changed():
            shutil.rmtree(RECORDS / verb, ignore_errors=True)
            outcome += f", but DOES NOT COUNT: {changed[0]} changed during the run"
        elif outcome == "passed":
            self._state["passed"].append(verb)
        elif outcome == "FAILED":
            self._state["failed"].append(verb)
        self._save()
        return outcome

    def _changed(self) -> list[str]:
        return sorted({name for name, _ in self._files.items() ^ file_digests().items()})

    def _save(self) -> None:
        part = STATE.with_suffix(".part")
        part.write_text(json.dumps(self._state))
        part.replace(STATE)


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
    parser.add_argument("verbs", nargs="+")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    full_run = FullRun(args.settings)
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
    if flaky := full_run.flaky():
        print(f"test-full: these passed only after a failure on the same tree: {', '.join(flaky)}")
    return int(num_passed < len(outcomes))


if __name__ == "__main__":
    sys.exit(main())
