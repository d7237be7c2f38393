"""Import paths of the releases still resolve, and warn."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import hpcps
from hpcps.core.deprecated import old_paths

RESOLVE_ALL = """
import importlib, inspect, operator, warnings
from hpcps.core.deprecated import old_paths

warnings.simplefilter("ignore", DeprecationWarning)
for old, new in sorted(old_paths().items(), key=lambda pair: ":" not in pair[0]):  # names before submodules
    (module, _, name), (home, _, new_name) = old.partition(":"), new.partition(":")
    before, after = importlib.import_module(module), importlib.import_module(home)
    if "(" in name:
        path, keyword = new_name.removesuffix(")").split("(")
        assert hasattr(operator.attrgetter(path)(after), "__wrapped__"), old
        assert keyword in inspect.signature(operator.attrgetter(path.removesuffix("._replace"))(after)).parameters, old
    elif "." in name:
        owner, member = name.split(".")
        assert isinstance(getattr(getattr(after, owner), member), property), old
        assert new_name.split(".")[1] in inspect.getsource(after), old
    elif name:
        assert getattr(before, name) is getattr(after, new_name), old
    else:
        for each in getattr(after, "__all__", ()):
            assert f"{old}:{each}" in old_paths() or getattr(before, each) is getattr(after, each), (old, each)
"""

MISSING = """
import importlib, json, sys, warnings

warnings.simplefilter("ignore", DeprecationWarning)
for module, names in json.load(open(sys.argv[1])).items():
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError:
        print(module.removeprefix("hpcps."))
    else:
        print(*(f"{module.removeprefix('hpcps.')}:{name}" for name in names.split() if not hasattr(found, name)))
"""

DELETED = """
    comm.hub comm.loopback comm.network:PROBE_BYTES comm.network:SURE_PIECES comm.start:CommSettings
    compression.accumulator:DecodeTime compression.auto:AutoState compression.choice:Backoff
    compression.choice:ChoiceState compression.choice:CodecChoice compression.choice:CodecCost
    compression.choice:CodecFacts compression.choice:PredictedCost compression.decode_report
    compression.link_codecs:LinkCodecChoice ddp.accumulation ddp.weights:compared ddp.weights:has_in_batch_negatives
    ddp.weights:looks_like_mean ddp.weights:signature ddp.weights:term_facts entry:begin_anew entry:guard
    policy.codec_choice:ChoiceMemory policy.codec_choice:CodecChoice policy.codec_choice:CodecCost
    policy.codec_choice:CodecFacts policy.codec_choice:PredictedCost policy.codec_choice:SetBack
    policy.speed_classes:predict_samples_per_s protocol.control:DecodeCosts
    protocol.shard_upload:pack_upload server.decoding server.recovery:Recovery settings:pending settings:set_pending
    telemetry.comparison:compare_gradients telemetry.config:FIRST_GRADIENT torch.patches:watch_loaders
    transport.network:PRECISE_PIECES transport.network:PROBE_BYTES transport.worker_comms:Request
    update.accumulator:DecodeTime worker.keeping:pause worker.keeping:recover worker.ledger:RowUse
    comm.sums exchange.sums worker.observe:Lag worker.observer:Lag
"""
"""Internals of 8d0fb8c and 7f8bbc2 whose mechanism was replaced, so that no name can stand for them."""

PROGRAM = """
import hpcps
from hpcps import native
from hpcps.config import CheckpointConfig, RunConfig
from hpcps.report.events import read_run

assert isinstance(native.why_not(), str) and hpcps.plan.CodecSpec.parse("int8").wire_bytes(256) == 257
assert RunConfig(checkpoint=CheckpointConfig(keep=2)).checkpoint.keep == 2
hpcps.run(lambda job: None, log={"dir": "run"})
assert read_run("run").is_over
"""


def run(code: str, folder: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code, *map(str, arguments)], cwd=folder, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_every_old_path_leads_to_its_new_one(tmp_path: Path) -> None:
    done = run(RESOLVE_ALL, tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_every_released_module_has_its_names(tmp_path: Path) -> None:
    """``modules.json`` has the ``__all__`` of every module of 8d0fb8c and 7f8bbc2. It is frozen."""
    done = run(MISSING, tmp_path, Path(__file__).with_name("modules.json").resolve())
    assert done.returncode == 0, done.stderr
    assert set(done.stdout.split()) == set(DELETED.split())


def test_no_old_path_hides_a_module() -> None:
    package = Path(hpcps.__file__).parent.parent
    paths = [package.joinpath(*old.split(".")) for old in old_paths() if ":" not in old]
    assert [path for path in paths if path.with_suffix(".py").exists() or (path / "__init__.py").exists()] == []


@pytest.mark.slow
def test_a_program_with_old_imports_runs_and_is_warned(tmp_path: Path) -> None:
    done = run(PROGRAM, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "hpcps.report.events.read_run is deprecated; use hpcps.telemetry.reader.read_run" in done.stderr


def test_an_unknown_name_is_still_an_import_error() -> None:
    with pytest.raises(ImportError):
        from hpcps.config import Nothing  # noqa: F401
