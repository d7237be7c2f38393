"""Records the two runs that the pictures of the report and of ``hpcps top`` show. Run it on an idle machine.

python docs/record_runs.py && make docs
"""

from __future__ import annotations

import io
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

DOCS = Path(__file__).resolve().parent
RECORDING = DOCS / "images" / "runs.tar.xz"
RUNS = {"equal": "--heterogeneous off", "balanced": "--heterogeneous on"}
_CLUSTER = "-n 5 --server-num 1 --emulate-speeds 3:2:1:1 --emulate-sample-s 0.002"
_SCRIPT = "digits.py --epochs 12 --batch 144"


def main() -> None:
    """Run both jobs and store their events, without the name of this host."""
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copy(DOCS.parent / "examples" / "digits.py", scratch)
        for name, flags in RUNS.items():
            line = f"-m hpcps launch {_CLUSTER} {flags} --log-dir {name} {_SCRIPT}"
            subprocess.run([sys.executable, *line.split()], cwd=scratch, check=True)
        with tarfile.open(RECORDING, "w:xz") as archive:
            for path in sorted(Path(scratch).glob("*/events-r*.jsonl")):
                text = path.read_text(encoding="utf-8").replace(f"{scratch}/", "")
                data = text.replace(f'"{socket.gethostname()}"', '"localhost"').encode()
                member = tarfile.TarInfo(path.relative_to(scratch).as_posix())
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))


if __name__ == "__main__":
    main()
