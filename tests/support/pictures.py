"""Report and top at 2, 8 and 200 ranks as pictures, by a real browser without a network; for a person to look at.

Each report also in grey and as seen without green cones. The run of 8 ranks is a recorded one.

    python tests/support/pictures.py
"""

from __future__ import annotations

import html
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from made_runs import made_run, recorded, save
from matplotlib.image import imread, imsave
from terminal import terminal

from hpcps.cli.main import main as hpcps

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), "")
OUT = Path(__file__).resolve().parents[2] / "out" / "pictures"
EYES = {
    "grey": [[0.2126, 0.7152, 0.0722]] * 3,
    "deuteranopia": [[0.367, 0.861, -0.228], [0.280, 0.673, 0.047], [-0.012, 0.043, 0.969]],
}
"""On linear light; the second by Machado, Oliveira and Fernandes (2009)."""


def shoot(page: Path, picture: Path, *, width: int = 1150, height: int = 4300) -> list[str]:
    """Let the browser draw a page; returns what its console said."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        words = [BROWSER, "--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"]
        words += ["--host-resolver-rules=MAP * ~NOTFOUND", "--no-proxy-server", "--enable-logging=stderr"]
        words += [f"--user-data-dir={profile}", f"--window-size={width},{height}", f"--screenshot={picture}"]
        words += ["--no-sandbox"] if os.geteuid() == 0 else []
        done = subprocess.run([*words, page.as_uri()], capture_output=True, text=True, timeout=100, check=True)
    return [line for line in done.stderr.splitlines() if ":CONSOLE" in line]


def of_report(name: str, *runs: Path) -> list[str]:
    page, picture = OUT / f"report-{name}.html", OUT / f"report-{name}.png"
    hpcps(["report", *map(str, runs), "--out", str(page)])
    said = shoot(page, picture)
    for eye, matrix in EYES.items():
        seen = np.clip(imread(picture)[..., :3] ** 2.2 @ np.transpose(matrix), 0, 1) ** (1 / 2.2)
        imsave(OUT / f"report-{name}-{eye}.png", seen)
    return said


def of_top(run: Path) -> None:
    with terminal([sys.executable, "-m", "hpcps", "top", str(run)], OUT) as top:
        top.wait(lambda: "q quit" in top.rows[-1] and "ms  █" in top.text)
    page = OUT / f"top-{run.name}.html"
    page.write_text(f'<meta charset="utf-8"><pre>{html.escape(top.text)}</pre>', encoding="utf-8")
    shoot(page, page.with_suffix(".png"), width=700, height=520)


def main() -> None:
    if not BROWSER:
        raise SystemExit("cannot take pictures: found no browser, need Chromium; apt-get install chromium")
    shutil.rmtree(OUT, ignore_errors=True)
    speeds = [100.0 * (1 + rank // 70) + rank % 7 for rank in range(198)]
    runs = [
        save(made_run([300.0], exchange_s=0.02, noise=0.05), OUT / "2"),
        recorded("groups", OUT / "8"),
        save(made_run(speeds, exchange_s=0.3, busy_frac=(0.1, 0.35), num_steps=1200, noise=0.05), OUT / "200"),
    ]
    said = of_report("two", recorded("balanced", OUT / "on"), recorded("shares", OUT / "off"))
    for run in runs:
        said += of_report(run.name, run)
        of_top(run)
    print(*said, f"pictures: {OUT}", f"figure console_lines {len(said)} 0 {'SHORT' if said else 'ok'}", sep="\n")


if __name__ == "__main__":
    main()
