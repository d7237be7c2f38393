"""The next release would pin all of the API reference, the flags and the settings, and nothing else."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest
import release_interface as now
from launching import ROOT

REFERENCE = ROOT / "docs" / "reference" / "api.md"


@pytest.mark.slow
def test_the_recorded_names_are_those_of_the_api_reference() -> None:
    text = REFERENCE.read_text()
    pins = json.loads(subprocess.check_output([sys.executable, now.__file__, REFERENCE]))
    assert set(pins) == {"names", "attributes", "modules", "flags", "settings", "command_lines"}
    headings = {each.removeprefix("ht.") for each in re.findall(r"^##+ (\S+)$", text, re.MULTILINE)}
    names = {name.removeprefix("hpcps.torch.") for name in pins["names"] if not name.endswith("__")}
    errors = pins["modules"].pop("hpcps.errors")
    names |= {f"{module}.{name}" for module, classes in pins["modules"].items() for name in classes}
    assert names == headings - {"Job", "hpcps.errors", "hpcps.integrations"}
    assert {"Job.__enter__", "hpcps.torch.DistributedLoader.__len__"} <= set(pins["names"])
    assert errors == re.findall(r"^\| `(\w+)`", text.partition("## hpcps.errors")[2], re.M)
    assert len(pins["attributes"]) == text.count("\nAttributes:")
    assert pins["attributes"]["Job"] == ["device"]
    # a default that shows its address would differ in every process
    assert pins["names"] == {name: each for name, each in now.public_names().items() if name in pins["names"]}


def test_a_documented_name_that_cannot_be_pinned_is_an_error() -> None:
    with pytest.raises(LookupError, match="cannot pin hpcps.torch.Gone"):
        now.documented_names("## ht.Gone\n")
