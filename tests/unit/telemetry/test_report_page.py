"""``hpcps report`` on synthetic runs: text, JSON and self-contained HTML."""

from __future__ import annotations

import json
import os
import re
import stat
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from made_runs import made_run, recorded, save
from pictures import BROWSER, shoot

from hpcps.cli.main import main
from hpcps.core.events import ProgressEvent

SPEEDS = (300, 200, 100, 100)


@pytest.mark.slow
def test_one_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = save(made_run(SPEEDS, exchange_s=0.01), tmp_path / "<b>run")
    assert main(["report", str(folder)]) == 0
    out = capsys.readouterr().out
    assert out.splitlines()[4] == "<b>run: balanced: 98% of this cluster's ideal throughput"
    latest, whole = out.splitlines()[5:7]
    assert latest.startswith("since speeds, groups, routes or codecs last changed: samples/s 686, efficiency 98%")
    assert whole.startswith("over the whole run: time with start-up")
    assert "     1           150   500.0 ms    10.0 ms   510.0 ms\n" in out
    assert out.endswith(f"figures: {folder / 'report.html'}\n")
    page = (folder / "report.html").read_text()
    assert stat.S_IMODE((folder / "report.html").stat().st_mode) == 0o600
    assert "&lt;b&gt;run" in page and "<b>run" not in page
    assert page.count("<svg") == 6, "all but staleness, which sync mode has not"
    assert not re.search(r'<script|<link|<img|@import|(href|src)="[^#]', page), "it loads something"


@pytest.mark.slow
def test_two_runs_are_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    on = save(made_run(SPEEDS), tmp_path / "on")
    off = save(made_run(SPEEDS, balanced=False), tmp_path / "off")
    assert main(["report", str(on), str(off), "--out", str(tmp_path / "both.html")]) == 0
    said = "on is 1.75 times as fast as off; the ideal speedup from balancing is 1.75 (S*), so this is 100% of it"
    assert capsys.readouterr().out.startswith(said)
    page = (tmp_path / "both.html").read_text()
    assert said in page and "Decisions of off" in page


@pytest.mark.slow
def test_rows_of_tables_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = made_run(SPEEDS, exchange_s=0.5)
    run.steps.num_rows[:], run.steps.num_kept_rows[:], run.steps.rows_wait_s[:] = 1000, 600, 0.25
    assert main(["report", str(save(run, tmp_path / "run"))]) == 0
    assert "rows/s 4,000, row cache hit rate 60%, waiting for rows 25%" in capsys.readouterr().out


@pytest.mark.slow
def test_every_logged_value_is_plotted(tmp_path: Path) -> None:
    run = made_run(SPEEDS)
    rare = ProgressEvent(t_s=9.0, num_samples=9, samples_per_s=1.0, logged={"<val> $a^$": 0.5, "never_finite": None})
    assert main(["report", str(save(replace(run, progress=(*run.progress, rare)), tmp_path / "run"))]) == 0
    page = (tmp_path / "run" / "report.html").read_text()
    assert re.findall(r"<h2>Logged: (.*?)</h2>", page) == ["loss", "&lt;val&gt; $a^$"]


def test_findings_as_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = save(made_run(SPEEDS, balanced=False), tmp_path / "off")
    assert main(["report", "--json", str(folder)]) == 0
    [found] = json.loads(capsys.readouterr().out)
    assert (found["run"], found["findings"][0]["kind"], found["s_star"]) == (str(folder), "shares", pytest.approx(1.75))
    assert [worker["rank"] for worker in found["workers"]] == [1, 2, 3, 4]
    assert not (folder / "report.html").exists()


def test_without_matplotlib_the_diagnosis_and_an_install_hint_are_printed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(["report", str(save(made_run(SPEEDS), tmp_path / "run"))]) == 1
    out, error = capsys.readouterr()
    assert out.splitlines()[4].startswith("run: balanced: ")
    assert re.search(
        r"cannot draw the report: .*need matplotlib; run pip install 'hpcps\[report\]', or use --json", error
    )


@pytest.mark.slow
def test_the_reader_of_the_text_may_close_the_pipe(tmp_path: Path) -> None:
    folder = save(made_run(SPEEDS), tmp_path / "run")
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-u", "-m", "hpcps", "report", str(folder)]
    done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, text=True, timeout=60, check=False)
    os.close(writing)
    assert (done.returncode, done.stderr) == (1, "")
    assert (folder / "report.html").read_text().endswith("</html>\n")


def test_a_folder_without_a_run_is_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(tmp_path)]) == 1
    assert "hpcps report: cannot read run" in capsys.readouterr().err


@pytest.mark.slow
def test_two_hundred_ranks_are_drawn_as_bands(tmp_path: Path) -> None:
    folder = save(made_run([100.0 + rank for rank in range(199)], num_steps=30), tmp_path / "run")
    assert main(["report", str(folder)]) == 0
    page = (folder / "report.html").read_text()
    assert "all 199" in page and "interquartile range" in page
    assert "50 to 149 on 199 workers: speeds as measured" in page
    assert len(page) < 1_000_000


@pytest.mark.skipif(not BROWSER, reason="no Chromium in PATH")
def test_a_browser_finds_no_fault_and_no_text_over_another(tmp_path: Path) -> None:
    page = tmp_path / "page.html"
    assert (
        main(["report", *(str(recorded(kind, tmp_path / kind)) for kind in ("groups", "server")), f"--out={page}"]) == 0
    )
    page.write_text(page.read_text() + OVERLAPS)
    [said] = shoot(page, tmp_path / "page.png", height=600)
    assert '"overlaps: []"' in said


OVERLAPS = """<script>
const texts = [...document.querySelectorAll("text, h1, h2, p, dt, dd")].map(e => [e, e.getBoundingClientRect()]);
const meet = (a, b) => a.left < b.right - 1 && b.left < a.right - 1 && a.top < b.bottom - 1 && b.top < a.bottom - 1;
const over = texts.filter(([one, a]) => texts.some(([other, b]) => one !== other && meet(a, b)));
console.log(`overlaps: [${over.map(([each]) => each.textContent)}]`);
</script>"""
