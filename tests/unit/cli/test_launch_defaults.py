"""A launch has defaults of its own. To name a setting with the value that it has anyway changes nothing."""

from __future__ import annotations

import operator
from pathlib import Path

import pytest

from hpcps.cli.attempts import with_requeue_defaults
from hpcps.cli.implied_flags import read_launch_request
from hpcps.cli.launch import make_parser
from hpcps.core.config import RunConfig
from hpcps.core.settings import SETTINGS, toml_literal


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", ["-n 3", "-n 3 --requeue", "--nproc-per-node=2", "--nproc-per-node=2 --sync-mode=hybrid"]
)
def test_naming_a_default_changes_no_launch(tmp_path: Path, flags: str) -> None:
    script, file = tmp_path / "train.py", tmp_path / "run.toml"
    script.write_text("import torch.distributed\n" if "nproc" in flags else "import hpcps\nhpcps.init()\n")
    parser = make_parser()

    def launched(settings: str) -> RunConfig:
        file.write_text(settings)
        request, _ = read_launch_request(parser, [*flags.split(), f"--config={file}", str(script)], {})
        return (with_requeue_defaults(request, {"SLURM_JOB_ID": "7"}) if request.requeue else request).resolved.config

    expected = launched("")
    assert (expected.ddp, expected.checkpoint.is_on) == ("nproc" in flags, "requeue" in flags)
    for name in SETTINGS:
        assert launched(f"{name} = {toml_literal(operator.attrgetter(name)(expected))}") == expected, name
