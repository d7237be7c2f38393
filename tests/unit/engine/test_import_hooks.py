"""A library is patched when the script imports it, and not before."""

import importlib
import importlib.util
import sys

import pytest

from hpcps.engine.intercept.imports import when_imported


@pytest.fixture
def library(tmp_path, monkeypatch):
    (tmp_path / "late_library.py").write_text("VALUE = 7\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    yield "late_library"
    sys.modules.pop("late_library", None)


def test_the_patch_follows_the_import_and_not_a_search(library):
    seen = []
    when_imported(library, lambda module: seen.append(module.VALUE))
    assert importlib.util.find_spec(library) and not seen and library not in sys.modules
    importlib.import_module(library)
    assert seen == [7]


def test_an_imported_library_is_patched_at_once(library):
    seen = []
    module = importlib.import_module(library)
    when_imported(library, seen.append)
    assert seen == [module]


def test_a_missing_library_stays_missing(library):
    when_imported(f"no_{library}", pytest.fail)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"no_{library}")
