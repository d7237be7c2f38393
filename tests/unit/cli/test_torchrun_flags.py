"""torchrun's command lines in ``hpcps launch``: what they become, what is refused, and how a job restarts."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from hpcps.cli import launch, sbatch
from hpcps.cli.implied_flags import read_launch_request
from hpcps.ddp.startup.join import torchrun_environment
from hpcps.errors import LaunchError
from hpcps.launch.mpirun import Launcher

ONE_TASK = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "a", "SLURM_NTASKS": "1"}
THREE_NODES = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "a,b,c", "SLURM_NTASKS": "3"}
GPUS = {"SLURM_GPUS_ON_NODE": "4"}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A host with six CPUs, and the GPUs that the given environment names."""
    monkeypatch.chdir(tmp_path)
    Path("t.py").touch()
    Path("native.py").write_text("import hpcps\n")
    Path("run.sh").touch()
    Path("bin").mkdir()
    Path("bin/tool").write_text(f"#!{sys.executable}\n")
    Path("bin/tool").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setattr("hpcps.launch.gpus.count_gpus", lambda environ: int(environ.get("SLURM_GPUS_ON_NODE", 0)))
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(6)))
    return tmp_path


def use_launcher(monkeypatch: pytest.MonkeyPatch, kind: str, path: str) -> None:
    launcher = Launcher(kind=kind, path=path, version="")
    monkeypatch.setattr("hpcps.launch.mpirun.find_launcher", lambda *args, **kwargs: launcher)


PLACED = "--worker-endpoints=a,b --server-endpoints=a"
TRANSLATED = [
    ("--standalone --nproc_per_node=2 t.py --nnodes 9", {}, "--ddp=on --worker-num=2 t.py --nnodes 9"),
    ("--nnodes 1 --node_rank 0 --nproc-per-node 3 t.py", {}, "--ddp=on --worker-num=3 t.py"),
    ("--nnodes 1:4 --nproc-per-node 3 t.py", {}, "--ddp=on --worker-num=3 t.py"),
    ("--nproc-per-node gpu t.py", GPUS, "--ddp=on --worker-num=4 t.py"),
    ("--nproc-per-node auto t.py", GPUS, "--ddp=on --worker-num=4 t.py"),
    ("--nproc-per-node auto t.py", {}, "--ddp=on --worker-num=6 t.py"),
    ("--nproc-per-node cpu t.py", GPUS, "--ddp=on --worker-num=6 t.py"),
    ("--standalone t.py", {}, "--ddp=on --worker-num=1 t.py"),
    ("--standalone t.py", GPUS, "--ddp=on --worker-num=4 t.py"),
    ("--standalone -n 3 t.py", GPUS, "--ddp=on --worker-num=2 t.py"),
    ("--max_restarts 0 t.py", {}, "--ddp=on --worker-num=1 t.py"),
    ("t.py", GPUS, "--worker-num=4 t.py"),
    ("-n 2 t.py", GPUS, "t.py"),
    ("--nproc-per-node 2 native.py", {}, "--worker-num=2 native.py"),
    ("--ddp off --nproc-per-node 2 t.py", {}, "--ddp=off --worker-num=2 t.py"),
    ("--nproc-per-node 2 -m a.b -m c", {}, "--ddp=on --worker-num=2 -m a.b -m c"),
    ("-m --nproc-per-node 2 a.b", {}, "--ddp=on --worker-num=2 -m a.b"),
    ("--module --nproc-per-node 2 a.b", {}, "--ddp=on --worker-num=2 -m a.b"),
    ("--no_python tool fit", GPUS, "--ddp=on --worker-num=4 tool fit"),
    ("--worker-num 2 tool fit", {}, "--worker-num=2 --ddp=on tool fit"),
    ("--seed 1 torchrun --nproc-per-node 2 t.py", {}, "--seed=1 --ddp=on --worker-num=2 t.py"),
    ("python3 -m torch.distributed.run --nproc_per_node=2 t.py", {}, "--ddp=on --worker-num=2 t.py"),
    ("--nproc-per-node 2 -r 3 -t 3 --rdzv_backend c10d t.py", {}, "--ddp=on --worker-num=2 t.py"),
    ("--nproc-per-node 2 t.py", ONE_TASK, "--ddp=on --worker-num=2 t.py"),
    ("--ddp t.py", ONE_TASK | GPUS, "--ddp=on --worker-num=4 t.py"),
    ("t.py", ONE_TASK | GPUS, "t.py"),
    ("--max-restarts 1 t.py", THREE_NODES | GPUS, "--ddp=on t.py"),
    ("--nnodes 2 t.py", THREE_NODES | GPUS, f"--ddp=on --worker-num=8 {PLACED} t.py"),
    ("--nnodes 1:2 --nproc-per-node 3 t.py", THREE_NODES, f"--ddp=on --worker-num=6 {PLACED} t.py"),
    (
        "--nproc-per-node 3 --worker-endpoints a,b t.py",
        {},
        f"--worker-endpoints=a,b --ddp=on --worker-num=6 {PLACED} t.py",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "environ", "expected"), TRANSLATED)
def test_torchrun_flags_reach_the_ranks(line: str, environ: dict[str, str], expected: str) -> None:
    request, _ = read_launch_request(launch.make_parser(), line.split(), environ)
    assert " ".join([*request.flags, *request.program]) == expected


def test_the_gpus_of_each_named_host_are_counted_there(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "mpirun").write_text('#!/bin/sh\ncase "$*" in *a:1*) echo GPUs: 3 ;; *b:1*) echo GPUs: 1 ;; esac\n')
    (folder / "mpirun").chmod(0o755)
    use_launcher(monkeypatch, "openmpi5", str(folder / "mpirun"))
    line = "--nproc-per-node gpu t.py"
    request, _ = read_launch_request(launch.make_parser(), f"--worker-endpoints a,b {line}".split(), {})
    assert request.resolved.config.worker_endpoints == ("a", "a", "a", "b")
    with pytest.raises(LaunchError, match="^cannot count the GPUs of c: "):
        read_launch_request(launch.make_parser(), f"--worker-endpoints a,c {line}".split(), {})


REFUSED = [
    ("--nproc-per-node 0 t.py", "cannot start '0' workers on a host: need an integer of at least 1, gpu, cpu or auto"),
    ("--nproc-per-node= t.py", "cannot start '' workers on a host"),
    ("--nproc-per-node gpu t.py", "cannot start one worker per GPU: this host has none"),
    ("--nproc 2 t.py", "cannot accept flag '--nproc': unknown, nearest is --nproc-per-node"),
    ("--nproc-per-node 2 --worker-num 3 t.py", "cannot launch 2 workers, as --nproc-per-node and --nnodes say"),
    ("--nnodes 3:2 t.py", "cannot run on '3:2' hosts: need N or MIN:MAX"),
    ("--nnodes 2 t.py", "cannot run on 2 hosts: without Slurm there is 1; start hpcps launch once"),
    ("--nnodes 3 --worker-endpoints a,b t.py", "cannot run on 3 hosts: --worker-endpoints names 2"),
    ("--nnodes 2 --standalone t.py", "cannot run on 2 hosts with --standalone"),
    ("--nnodes 2 --node-rank 1 t.py", "cannot accept --node-rank=1: one hpcps launch starts the ranks of all hosts"),
    ("--virtual-local-rank t.py", "cannot accept --virtual-local-rank"),
    ("--max-restarts -1 t.py", "cannot restart a job '-1' times"),
    ("--max-restarts 1 --restarts 1 t.py", "cannot accept both --max-restarts and --restarts"),
    ("--no-python -m a", "cannot accept --no-python with -m"),
    ("--no-python run.sh", "cannot run run.sh: hpcps runs inside the program's process"),
    ("--no-python sh run.sh", "cannot run sh run.sh: hpcps runs inside the program's process"),
    ("torchrun --standalone", "cannot run a script: none given"),
]


@pytest.mark.parametrize(("line", "text"), REFUSED, ids=[row[0] for row in REFUSED])
def test_unsupported_flags_are_refused(line: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert launch.main(["--dry-run", *line.split()], {}) == 2
    assert capsys.readouterr().err.startswith(f"hpcps launch: {text}")


def test_every_flag_of_torchrun_is_handled() -> None:
    from torch.distributed.run import get_args_parser

    flags = {flag.replace("_", "-") for flag in get_args_parser()._option_string_actions if flag.startswith("--")}
    assert flags - set(launch.make_parser()._option_string_actions) == set()


def test_a_job_with_one_task_per_node_is_overcommitted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    use_launcher(monkeypatch, "srun", "srun")
    line = "--dry-run --nnodes 2 --nproc-per-node 2 --rdzv-id 5 --rdzv-endpoint a:1 --master-port 2 t.py"
    assert launch.main(line.split(), THREE_NODES) == 0
    out, err = capsys.readouterr()
    assert out.startswith("TORCHELASTIC_RUN_ID=5 srun ")
    assert " --ntasks=5 --distribution=arbitrary --nodelist=a,a,a,b,b --overcommit " in out
    assert "hpcps launch: ignoring --master-port, --rdzv-endpoint: the ranks meet through MPI" in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "succeeds_at", "code", "attempts"),
    [
        ("--max-restarts=3", 9, 1, ["0 3", "1 3", "2 3", "3 3"]),
        ("--max-restarts=3", 2, 0, ["0 3", "1 3", "2 3"]),
        ("--max-restarts=0", 9, 1, [""]),
        ("--restarts=3", 9, 1, ["0 3", "1 3"]),
    ],
)
def test_restarts_are_counted(
    folder: Path, monkeypatch: pytest.MonkeyPatch, flag: str, succeeds_at: int, code: int, attempts: list[str]
) -> None:
    mpirun = folder / "mpirun"
    mpirun.write_text(
        "#!/bin/sh\necho $TORCHELASTIC_RESTART_COUNT $TORCHELASTIC_MAX_RESTARTS >> attempts\n"
        f'[ "$TORCHELASTIC_RESTART_COUNT" = {succeeds_at} ]\n'
    )
    mpirun.chmod(0o755)
    use_launcher(monkeypatch, "openmpi5", str(mpirun))
    assert launch.main([flag, "--worker-num=2", "t.py"], {}) == code
    assert (folder / "attempts").read_text().splitlines() == attempts


def test_workers_get_the_restarts_of_the_launch_and_of_slurm() -> None:
    given = {"TORCHELASTIC_RESTART_COUNT": "2", "TORCHELASTIC_MAX_RESTARTS": "3", "TORCHELASTIC_RUN_ID": "x"}
    assert given.items() <= torchrun_environment(given, hosts="a", worker=0, port=1).items()
    requeued = torchrun_environment({**given, "SLURM_RESTART_COUNT": "1"}, hosts="a", worker=0, port=1)
    assert requeued["TORCHELASTIC_RESTART_COUNT"] == "3"


@pytest.mark.parametrize("command", ["launch", "sbatch"])
@pytest.mark.parametrize(
    ("line", "warns"),
    [("t.py", True), ("--ddp t.py", False), ("--nproc-per-node 2 t.py", False), ("native.py", False)],
)
def test_a_dry_run_warns_if_ddp_is_missing(
    command: str, line: str, warns: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    use_launcher(monkeypatch, "openmpi5", "mpirun")
    Path("t.py").write_text("dist.init_process_group()")
    main = launch.main if command == "launch" else sbatch.main
    assert main(["--dry-run", "--worker-num=2", *line.split()], {}) == 0
    assert (f"hpcps {command}: the script does not seem to call hpcps.init()" in capsys.readouterr().err) == warns
