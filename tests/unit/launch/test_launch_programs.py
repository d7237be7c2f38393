"""Which Python program a command line runs, which command lines start ranks, and what a host offers."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from hpcps.errors import ConfigError
from hpcps.launch.gpus import count_gpus
from hpcps.launch.programs import is_console_script, is_subcommand, launcher_call, python_program
from hpcps.launch.slurm import job_hosts

FILES = {
    "path/tool": "#!/usr/bin/env python3\n",
    "path/long": "#!/bin/sh\n'''exec' \"/a b/python\" \"$0\" \"$@\"\n' '''\n",
    "path/wrapped": "#!/usr/bin/env bash\n",
    "path/shell": "#!/bin/sh\n",
    "venv/wrapped": "#!/venv/python\n",
    "train.py": "",
    "plain": "print(1)\n",
    "run.sh": "python train.py\n",
    "binary": "\x7fELF",
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv" / "python"))
    return tmp_path


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train.py -u", "train.py -u"),
        ("plain", "plain"),
        ("-m a.b c", "-m a.b c"),
        ("tool fit", "{}/path/tool fit"),
        ("long", "{}/path/long"),
        ("wrapped", "{}/venv/wrapped"),
        ("/usr/bin/python3.11 -u train.py x", "train.py x"),
        ("python -m a", "-m a"),
        *((line, None) for line in ("shell", "run.sh", "./binary", "absent", "python", "python -O train.py", "-m", "")),
    ],
)
def test_the_python_program_of_a_command(folder: Path, line: str, expected: str | None) -> None:
    assert python_program(line.split()) == (expected and tuple(expected.format(folder).split()))


def test_a_file_here_precedes_a_console_script(folder: Path) -> None:
    assert [is_console_script(name) for name in ("tool", "shell", "train.py", "absent")] == [True, False, False, False]
    (folder / "tool").touch()
    assert (is_console_script("tool"), python_program(["tool"])) == (False, ("tool",))


@pytest.mark.parametrize(
    "line",
    [
        "torchrun --nproc-per-node 2 t.py",
        "/v/bin/torchrun t.py 'a b'",
        "/v/bin/python3 -u -m torch.distributed.run t.py",
        "python -m torch.distributed.launch t.py",
        "accelerate launch t.py",
        "accelerate-launch t.py",
        "python -m accelerate.commands.launch t.py",
        "deepspeed t.py",
    ],
)
def test_launchers_are_recognized_in_every_form(line: str) -> None:
    words = shlex.split(line)
    for command in (line, words, ["bash", "-c", line], ["env", *words]):
        call = launcher_call(command)
        assert call is not None and call.words == tuple(words)


@pytest.mark.parametrize(
    "line",
    ["which torchrun", "grep torchrun log", "torchrun --help", "accelerate env", "python t.py torchrun x", "git", ""],
)
def test_other_commands_are_no_launchers(line: str) -> None:
    assert (launcher_call(line), launcher_call(line.split())) == (None, None)


def test_shell_text_keeps_its_variables_or_needs_a_shell() -> None:
    simple, compound = launcher_call("A=1 B=x=y torchrun t.py"), launcher_call("cd d && torchrun t.py > log")
    assert simple is not None and compound is not None
    assert (simple.variables, simple.words) == ((("A", "1"), ("B", "x=y")), ("torchrun", "t.py"))
    assert (compound.before, compound.rest, compound.words) == ("cd d && ", "torchrun t.py > log", ())


@pytest.mark.parametrize(
    ("parent", "child", "expected"),
    [
        ("/v/bin/tool fit --lr 1", "python train.py --lr 1", True),
        ("/v/bin/tool fit --lr 1", "python -m tool.fit --lr 1", True),
        ("/v/bin/tool fit --data d", "python train.py d", False),
        ("/v/bin/tool fit", "python train.py", False),
        ("/v/bin/tool fit --lr 1", "shell --lr 1", False),
        ("main.py fit --lr 1", "python train.py --lr 1", False),
    ],
)
def test_a_subcommand_gets_all_arguments(folder: Path, parent: str, child: str, expected: bool) -> None:
    assert is_subcommand(child.split(), of=parent.split()) is expected


def test_gpus_are_counted_by_slurm_or_by_torch(tmp_path: Path) -> None:
    assert count_gpus({}, tmp_path, lambda words: "GPUs: 3\n") == 0  # no device file, so torch is not asked
    (tmp_path / "kfd").touch()
    assert count_gpus({}, tmp_path, lambda words: "a warning\nGPUs: 3\n") == 3
    assert count_gpus({}, tmp_path, lambda words: "") == 0
    assert count_gpus({"SLURM_GPUS_ON_NODE": "2"}, tmp_path, lambda words: "GPUs: 3\n") == 2


def test_the_hosts_of_a_slurm_job() -> None:
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n[1-2]"}
    assert job_hosts({}) == []
    assert job_hosts({**job, "SLURM_JOB_NODELIST": "a,b"}) == ["a", "b"]
    assert job_hosts(job) == ["n1", "n2"]
    with pytest.raises(ConfigError, match="cannot read host list"):
        job_hosts({**job, "SLURM_JOB_NODELIST": "n[2-1]"})
