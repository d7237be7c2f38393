"""The pictures of the report and of ``hpcps top`` show what those commands say today."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest


def words_of(svg: str) -> list[str]:
    """Only words are compared, because coordinates change with the versions of matplotlib and textual."""
    return [word for each in ElementTree.fromstring(svg).iterfind(".//{*}text") for word in (each.text or "").split()]


@pytest.mark.slow
def test_the_pictures_are_current_and_fetch_nothing() -> None:
    from run_pictures import picture_files

    pictures = picture_files()
    assert {path.name for path in pictures} == {"report.svg", "top.svg"}
    for path, svg in pictures.items():
        assert "rank" in words_of(svg)
        assert words_of(path.read_text(encoding="utf-8")) == words_of(svg), "run make docs"
        assert "@font-face" not in svg
