"""The site publishes the files that pages link to, and its build fails on a broken link."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from launching import ROOT
from mkdocs.commands.build import build
from mkdocs.config import load_config
from mkdocs.exceptions import Abort

pytestmark = pytest.mark.slow

FILES = {
    "README.md": "# Home\n\n[guide](docs/guide.md#use---ddp) [all](examples/) [license](LICENSE)\n",
    "CHANGELOG.md": "# Changelog\n",
    "CONTRIBUTING.md": "# Contributing\n",
    "LICENSE": "Some terms\n",
    "examples/train.py": "layers[0](LICENSE)\n",
    "docs/page.md.in": "A template\n",
    "docs/guide.md": "# Use `--ddp`\n\n[`home`](../README.md#home) `f[0](x)`\n\n| Flag |\n| --- |\n| `on\\|off` |\n\n",
}


def built(root: Path, *, guide_end: str = "") -> Path:
    for name, text in FILES.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text + (guide_end if name == "docs/guide.md" else ""))
    for name in ("mkdocs.yml", "docs/site_pages.py"):
        shutil.copy(ROOT / name, root / name)
    build(load_config(str(root / "mkdocs.yml"), nav=["index.md", "guide.md"]))
    return root / "build" / "site"


def test_links_of_the_repository_lead_to_pages(tmp_path: Path) -> None:
    site = built(tmp_path)
    expected = {
        "index.html": ['href="guide.html#use---ddp"', 'href="examples.html"', 'href="LICENSE.html"'],
        "guide.html": ['href="index.html#home"', "<code>f[0](x)</code>", "<code>on|off</code>"],
        "examples.html": ['href="examples/train.py.html"'],
        "examples/train.py.html": [">LICENSE</span>"],
        "LICENSE.html": ["Some terms"],
    }
    for name, parts in expected.items():
        assert [part for part in parts if part not in (site / name).read_text()] == []
    assert [path for path in site.rglob("*") if path.suffix in (".py", ".pyc", ".in")] == []
    assert "fonts.g" not in (site / "index.html").read_text()


@pytest.mark.parametrize("target", ["../examples/gone.py", "../README.md#gone", "index.md", "page.md.in"])
def test_a_broken_link_fails_the_build(tmp_path: Path, target: str) -> None:
    with pytest.raises(Abort, match="1 warnings in strict mode"):
        built(tmp_path, guide_end=f"[link]({target})\n")
