"""Patches go through one function and one table, which the doctor checks."""

import functools
import os
import sys

import pytest

from hpcps.core import patching
from hpcps.core.patch_table import PATCHES, Patch, Use
from hpcps.errors import LaunchError
from hpcps.launch.probes import missing_targets


def passing_on(original):
    return functools.wraps(original)(lambda *args: original(*args))


@pytest.fixture(autouse=True)
def _undone(monkeypatch):
    monkeypatch.setattr(os, "system", os.system)
    monkeypatch.setattr(patching, "_installed", patching._Installed())


def test_an_attribute_outside_the_table_is_refused():
    with pytest.raises(LookupError, match=r"getcwd .* not in hpcps\.core\.patch_table"):
        patching.patch(os, "getcwd", passing_on)


def test_a_second_patch_is_refused_also_below_the_wrapper_of_another_library():
    patching.patch(os, "system", passing_on)
    os.system = passing_on(os.system)
    with pytest.raises(LookupError, match="twice"):
        patching.patch(os, "system", lambda original: original)


def test_the_same_patch_is_installed_once():
    original = os.system
    for _ in range(2):
        patching.patch(os, "system", passing_on)
    assert os.system.__wrapped__ is original


def test_a_missing_target_names_the_doctor(monkeypatch):
    monkeypatch.delattr(os, "system")
    with pytest.raises(LaunchError, match=r"system of os: .* hpcps doctor"):
        patching.patch(os, "system", passing_on)


@pytest.mark.parametrize(("uses", "is_installed"), [(Use.DDP, False), (Use.BALANCING | Use.HYBRID, True)])
def test_a_patch_is_left_out_with_its_use(uses, is_installed):
    patching.leave_out(uses)
    patching.patch(os, "system", passing_on)
    assert patching.is_patched(os, "system") == is_installed


def test_the_installed_libraries_have_every_target():
    assert missing_targets(PATCHES) == []


@pytest.fixture
def library(tmp_path, monkeypatch):
    (tmp_path / "some_library").mkdir()
    (tmp_path / "some_library" / "__init__.py").touch()
    source = "class Base:\n    def inherited(self): ...\nclass Loop(Base):\n    def own(self): ...\n"
    (tmp_path / "some_library" / "loop.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield "some_library.loop"
    for name in ("some_library", "some_library.loop"):
        sys.modules.pop(name, None)


def test_the_doctor_imports_no_library_whose_file_defines_the_target(library):
    assert missing_targets([Patch(f"{library}:Loop", ("own", "new"), Use.DDP, "", optional=("new",))]) == []
    assert "some_library" not in sys.modules


def test_a_folder_with_the_name_of_a_library_is_not_that_library(tmp_path, monkeypatch):
    (tmp_path / "some_configs").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    assert missing_targets([Patch("some_configs.loop:Loop", ("own",), Use.DDP, "")]) == []


def test_the_doctor_names_what_is_missing(library):
    rows = [
        Patch(f"{library}:Loop", ("inherited", "gone"), Use.BALANCING, ""),
        Patch(f"{library}s:Loop", ("own",), Use.DDP, ""),
        Patch("not_installed.loop:Loop", ("own",), Use.DDP, ""),
    ]
    attribute, module = missing_targets(rows)
    assert "Loop has no gone, which hpcps patches" in attribute and "--heterogeneous off" in attribute
    assert module.startswith("cannot import some_library.loops") and "--heterogeneous" not in module
