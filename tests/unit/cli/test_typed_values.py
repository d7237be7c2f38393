"""Values that people type, and that must not be read as something else."""

from __future__ import annotations

import pytest

from hpcps.cli import launch
from hpcps.cli.main import main
from hpcps.cli.options import read_request
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import ConfigError

PLAN = ["plan", "--speeds=3:1", "--sample-time=1ms", "--global-batch=64", "--links=1Gb/s", "--model-size=1GB"]


@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("--model-size=7B", "7B may mean billions of parameters, which take 28GB"),
        ("--model-size=1.5b", "which take 6GB"),
        ("--speeds=1,5:1", "with a decimal point as in 1.5"),
    ],
)
def test_an_ambiguous_value_for_hpcps_plan_is_refused(capsys, flag, said):
    assert main([*PLAN, flag]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    "flag", ["--model-size=4000000B", "--speeds=1,5", "--compression=int8", "--compression=*=int8"]
)
def test_an_unambiguous_value_is_accepted(flag):
    assert main([*PLAN, flag]) == 0


@pytest.mark.parametrize("name", ["capacity.prior", "emulate.speeds"])
def test_a_decimal_comma_does_not_add_a_worker(name):
    with pytest.raises(ConfigError, match="with a decimal point as in 1.5"):
        resolve([nested_layer("script", {name: "1,5:1"})])


def test_a_codec_without_a_pattern_is_for_all_parameters():
    config = resolve([nested_layer("script", {"compression.rules": "head.*=none,int8"})]).config
    assert config.compression.parsed_rules() == (("head.*", "none"), ("*", "int8"))


def test_a_suggested_command_is_quoted(capsys):
    assert main(["my train.py"]) == 2
    assert "write hpcps run 'my train.py' to" in capsys.readouterr().err


HYBRID = ["--sync-mode=hybrid", "--local-steps=8"]


def test_a_probe_takes_the_flags_of_a_job_with_local_steps(capsys):
    assert main(["probe", *HYBRID, "--show-config"]) == 0
    assert 'local_steps = "off"' in capsys.readouterr().out


def test_the_baseline_of_a_comparison_takes_them_too(tmp_path, monkeypatch):
    periods = []

    def fail(flags, environ):
        periods.append(read_request(launch.make_parser(), flags, environ).resolved.config.local_steps)
        return 3

    monkeypatch.setattr(launch, "main", fail)
    (script := tmp_path / "train.py").write_text("import hpcps")
    assert main(["compare", *HYBRID, "--worker-num=2", f"--out={tmp_path}", str(script)]) == 3
    assert periods == ["off"]
