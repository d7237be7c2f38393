"""The documentation is true: its scripts train, what it names exists, and its reference is current."""

from __future__ import annotations

import importlib
import os
import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from pages import DOCUMENTS, ROOT, blocks, text_of

from hpcps.cli import sbatch
from hpcps.cli.main import COMMANDS
from hpcps.cli.options import read_request
from hpcps.core.settings import SETTINGS

CHECK = """
with torch.no_grad():
    right = (model(points).argmax(1) == dataset.tensors[1]).float().mean().item()
saved = torch.load("model.pt", weights_only=True)
print("right", right, "saved", all(torch.equal(saved[name], value) for name, value in model.state_dict().items()))
"""


def command_lines() -> list[str]:
    """Every hpcps command of the shell blocks, from that word on."""
    texts = [block.replace("\\\n", "") for document in DOCUMENTS for block in blocks(document, "bash")]
    lines = [line for text in texts for line in text.splitlines()]
    return [line[match.start() :] for line in lines if (match := re.search(rf"\bhpcps ({'|'.join(COMMANDS)})\b", line))]


def side_of_diff(sign: str) -> str:
    return "".join(
        line[1:] for line in blocks("docs/how-to/training.md", "diff")[0].splitlines(True) if line[0] in (" ", sign)
    )


SCRIPTS = {
    "before": side_of_diff("-"),
    "after": side_of_diff("+"),
    "readme": blocks("README.md", "python")[0],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SCRIPTS)
def test_the_program_trains_and_saves(tmp_path: Path, name: str) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPTS[name] + CHECK)
    launched = ("OMPI_", "PMI", "SLURM_", "HPCPS_")
    clean = {name: value for name, value in os.environ.items() if not name.startswith(launched)}
    done = subprocess.run(
        [sys.executable, str(script)],
        cwd=tmp_path,
        env={**clean, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    match = re.search(r"^right ([\d.]+) saved (\w+)$", done.stdout, re.MULTILINE)
    assert match is not None, done.stdout
    assert float(match[1]) > 0.9
    assert match[2] == "True"


def test_command_lines_are_found() -> None:
    assert len(command_lines()) >= 5


@pytest.mark.parametrize("line", command_lines())
def test_command_lines_are_accepted(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("examples").symlink_to(ROOT / "examples")
    _, command, *words = shlex.split(line, comments=True)
    parser = importlib.import_module(f"hpcps.cli.{command}").make_parser()
    if command == "sbatch":
        assert sbatch.main(["--dry-run", *words], {}) == 0
    elif scripts := [word for word in words if word == "train.py" or word.startswith("examples/")]:
        assert read_request(parser, words, {}).program[0] == scripts[0]
    elif command == "launch" and words[0] in ("accelerate", "trl"):  # a console script, with flags of its own
        assert read_request(parser, words, {}).program == tuple(words)
    else:
        assert parser.parse_known_args(words)[1] == []


@pytest.mark.parametrize("document", DOCUMENTS)
def test_links_resolve(document: str) -> None:
    folder = (ROOT / document).parent
    for target, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", text_of(document)):
        path = folder / target if target else ROOT / document
        assert path.exists(), target
        if anchor:
            titles = re.findall(r"^#+ (.*)", path.read_text(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles], target


@pytest.mark.parametrize("document", DOCUMENTS)
def test_source_files_exist(document: str) -> None:
    paths = re.findall(r"`(\w+/[\w/]*(?:\.py|\.h|\.cpp|/))`", text_of(document))
    assert [path for path in paths if not any((root / path).exists() for root in (ROOT, ROOT / "hpcps"))] == []


@pytest.mark.parametrize("document", [each for each in DOCUMENTS if "how-to" in each or "tutorial" in each])
def test_a_guide_is_short(document: str) -> None:
    words = [word for word in text_of(document).split() if re.search(r"\w", word)]
    assert len(words) <= 800, "move corner cases to docs/reference/limits.md, or split the guide by task"


def test_the_readme_links_every_page() -> None:
    assert [document for document in DOCUMENTS[4:] if f"]({document})" not in text_of("README.md")] == []


def test_generated_files_are_current() -> None:
    files = runpy.run_path(str(ROOT / "docs" / "generate.py"))["generate"]()
    assert [path.name for path, text in files.items() if path.read_text(encoding="utf-8") != text] == [], (
        "run make docs"
    )


@pytest.mark.parametrize("document", [each for each in DOCUMENTS if not each.endswith(("settings.md", "CHANGELOG.md"))])
def test_settings_exist(document: str) -> None:
    sections = {name.partition(".")[0] for name in SETTINGS if "." in name}
    words = re.findall(r"(?:`|--set )([a-z]+)\.([a-z_]+)\b(?!\.|\()", text_of(document))
    files = {path.parent.name + "." + path.stem for path in ROOT.glob("hpcps/*/*.py")}
    unknown = {f"{section}.{leaf}" for section, leaf in words if section in sections} - set(SETTINGS) - files
    assert unknown == set()


@pytest.mark.parametrize("page", ["commands", "settings"])
def test_no_description_is_empty(page: str) -> None:
    assert re.findall(r"^.*\|\s*\|$", text_of(f"docs/reference/{page}.md"), re.MULTILINE) == []


def test_messages_of_the_guide_are_in_the_source() -> None:
    table = text_of("docs/how-to/troubleshooting.md")
    messages = re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)
    assert len(messages) > 10
    source = "".join(path.read_text() for path in sorted((ROOT / "hpcps").rglob("*.py")))
    joined = re.sub(r'"\s*\n\s*f?"', "", source)
    joined = re.sub(r"\{[^{}]*\}", "…", joined)
    missing = [part for message in messages for part in message.split(" … ") if part not in joined]
    assert missing == []
