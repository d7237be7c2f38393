"""The batch scripts in jobs/ and those of ``hpcps sbatch`` start the ranks that Slurm allocated."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpcps.cli.main import main

JOBS = Path(__file__).resolve().parents[3] / "jobs"
NAMES = ("train.sbatch", "train_het.sbatch", "train_hybrid.sbatch", "train_mpirun.sbatch")
NAMES += ("train_apptainer.sbatch", "train_pyxis.sbatch")
SAVED = "--default=log.dir=hpcps-run-77 --default=checkpoint.default_dir=hpcps-checkpoints-77"
PART = {"SLURM_JOB_ID": "77", "SLURM_JOB_NUM_NODES": "8"}
HET = {
    "SLURM_JOB_ID": "77",
    "SLURM_HET_SIZE": "2",
    "SLURM_JOB_NUM_NODES_HET_GROUP_0": "1",
    "SLURM_NTASKS_HET_GROUP_1": "4",
    "SLURM_CPUS_PER_TASK_HET_GROUP_1": "8",
}
ONE = "srun --mpi=pmix --kill-on-bad-exit=0 --wait=300 --cpu-bind=none"


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder in PATH with Slurm's programs: they note their words, and srun ends with the code in ``code``."""
    state = 'case "$*" in --details*) cat "$0.job" ;; '
    state += 'show*) echo "   JobState=$(cat "$0.state") Reason=None" ;; *) echo "$@" >>"$0.log" ;; esac'
    programs = {
        "srun": 'case "$1" in --mpi=list) exit ;; esac;echo "srun $*" >>"$0.log"; exit $(cat "$0.code")',
        "sbatch": 'echo "$@" >"$0.log"; cat >>"$0.log"',
        "scontrol": state,
        "hpcps": f'exec {sys.executable} -m hpcps "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "srun.code").write_text("0")
    (tmp_path / "scontrol.state").write_text("RUNNING")
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("MPI4PY_LIBMPI", "/x/libmpi.so.40")
    monkeypatch.setattr("hpcps.cli.attempts._REQUEUE_S", 0.0)
    return tmp_path


def started(slurm: Path, name: str, environ: dict[str, str]) -> str:
    """The line by which a script of jobs/ starts its ranks."""
    done = subprocess.run(
        ["bash", str(JOBS / name), "train.py", "--epochs", "3"],
        env={**{k: v for k, v in os.environ.items() if not k.startswith("SLURM")}, **environ},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    python = f"{sys.executable} -m hpcps run --default=heterogeneous=on"
    return (slurm / "srun.log").read_text().strip().replace(python, "RANK")


def test_every_script_is_listed() -> None:
    assert sorted(path.name for path in JOBS.glob("*.sbatch")) == sorted(NAMES)
    readme = (JOBS / "README.md").read_text()
    assert [name for name in NAMES if name not in readme] == []


@pytest.mark.parametrize("name", NAMES)
def test_bash_accepts_it(name: str) -> None:
    bash = shutil.which("bash")
    assert bash is not None
    done = subprocess.run([bash, "-n", str(JOBS / name)], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "flags"),
    [
        ({}, "--ntasks=8"),
        ({"SLURM_NTASKS": "3"}, "--ntasks=3"),
        ({"SLURM_CPUS_PER_TASK": "4"}, "--ntasks=8 --cpus-per-task=4"),
    ],
    ids=["nodes alone", "ntasks", "cpus"],
)
def test_ranks_are_what_slurm_gives(slurm: Path, more: dict[str, str], flags: str) -> None:
    assert started(slurm, "train.sbatch", {**PART, **more}) == f"{ONE} {flags} RANK {SAVED} train.py --epochs 3"


@pytest.mark.parametrize(
    ("name", "container"),
    [
        ("train_apptainer.sbatch", "apptainer exec --nv --sharens image"),
        ("train_pyxis.sbatch", "--container-image=image --container-mounts={0}:{0} --container-workdir={0}"),
    ],
)
def test_each_task_runs_the_command_in_the_image(slurm: Path, name: str, container: str) -> None:
    environ = {"PATH": os.environ["PATH"], "SLURM_CPUS_PER_TASK": "4", "SLURM_MPI_TYPE": "pmi2"}
    subprocess.run(["bash", JOBS / name, "image", "run", "train.py"], env=environ, timeout=30, check=True)
    srun = "srun --mpi=pmi2 --kill-on-bad-exit=1 --cpus-per-task=4"
    assert (slurm / "srun.log").read_text() == f"{srun} {container.format(slurm)} hpcps run train.py\n"


@pytest.mark.slow
def test_components_form_one_world(slurm: Path) -> None:
    rank = f"RANK {SAVED} train.py --epochs 3"
    unbound = "--cpu-bind=none"  # srun forgets it between components
    words = f"--het-group=0 {unbound} --ntasks=1 {rank} : --het-group=1 {unbound} --ntasks=4 --cpus-per-task=8 {rank}"
    assert started(slurm, "train_het.sbatch", HET) == f"{ONE.removesuffix(unbound)}{words}"


@pytest.mark.slow
def test_the_hybrid_job_has_a_task_for_each_of_its_ranks(slurm: Path) -> None:
    counts = re.findall(r"--ntasks=(\d+)", (JOBS / "train_hybrid.sbatch").read_text())
    tasks = {f"SLURM_NTASKS_HET_GROUP_{index}": count for index, count in enumerate(counts)}
    line = started(slurm, "train_hybrid.sbatch", {"SLURM_JOB_ID": "77", "SLURM_HET_SIZE": "3", **tasks})
    assert re.findall(r"--ntasks=(\d+)", line) == ["2", "3", "3"]
    flags = "--worker-num=6 --server-num=2 --heterogeneous=on --sync-mode=hybrid --sync-group-size=3"
    assert line.count(f"{flags} train.py --epochs 3") == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "state", "flags", "requeued", "said"),
    [
        ("85", "RUNNING", ["--requeue"], True, "the job was saved and requeued"),
        ("85", "CANCELLED", ["--requeue"], False, "but not requeued: Slurm has ended it (CANCELLED)"),
        ("85", "RUNNING", [], False, ""),
        ("1", "RUNNING", ["--requeue"], False, ""),
        ("137", "RUNNING", ["--requeue"], True, "the job was lost and requeued"),
        ("253", "RUNNING", ["--requeue"], False, "a rank exceeded the job's memory; raise Slurm's --mem"),
    ],
    ids=["saved", "cancelled", "not asked", "failed", "lost", "out of memory"],
)
def test_a_job_that_was_saved_is_requeued(
    slurm: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    code: str,
    state: str,
    flags: list[str],
    requeued: bool,
    said: str,
) -> None:
    (slurm / "srun.code").write_text(code)
    (slurm / "scontrol.state").write_text(state)
    for name, value in PART.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", *flags, "--checkpoint-dir", "c", "train.py"]) == int(code)
    assert (slurm / "scontrol.log").exists() is requeued
    assert said in capsys.readouterr().err


def test_a_job_without_progress_is_not_requeued(
    slurm: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (slurm / "srun.code").write_text("137")
    for name, value in {**PART, "SLURM_RESTART_COUNT": "1"}.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--requeue", "--checkpoint-dir", "c", "train.py"]) == 137
    assert "lost again without a new checkpoint; not requeuing it" in capsys.readouterr().err
    assert not (slurm / "scontrol.log").exists()


@pytest.mark.parametrize(
    ("code", "saves", "started_over", "said"),
    [
        (137, True, False, "the job was lost and requeued"),
        (137, False, False, "lost again without a new checkpoint; not requeuing it"),
        (85, True, True, "another checkpoint directory in each attempt, and so never resumes; not requeuing it"),
        (0, True, False, ""),
    ],
)
def test_progress_is_read_from_the_directory_that_the_script_names(
    slurm: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    code: int,
    saves: bool,
    started_over: bool,
    said: str,
) -> None:
    record = slurm / "hpcps-checkpoints-77.json"
    record.write_text(json.dumps({"directory": str(slurm / "own"), "attempt": "1", "started_over": started_over}))
    save = "mkdir -p own/step-00000005; touch own/step-00000005/server-0.h5;" if saves else ""
    (slurm / "srun").write_text(f'#!/bin/sh\n[ "$1" != --mpi=list ] || exit; {save} exit {code}\n')
    for name, value in {**PART, "SLURM_RESTART_COUNT": "1"}.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--requeue", "train.py"]) == code
    assert said in capsys.readouterr().err
    assert ((slurm / "scontrol.log").exists(), record.exists()) == ("and requeued" in said, code != 0)


def test_every_component_gets_the_time_that_is_left(slurm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (slurm / "srun.code").write_text("137")
    for name, value in HET.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--restarts=1", "--time-limit=1h", "train.py"]) == 137
    limits = [re.findall(r"--time-limit=(\S+) train", line) for line in (slurm / "srun.log").read_text().splitlines()]
    assert limits[0] == ["1h", "1h"] and limits[1][0] == limits[1][1] != "1h"


def test_user_settings_take_precedence(slurm: Path) -> None:
    (slurm / "run.toml").write_text('heterogeneous = false\n[checkpoint]\ndir = "runs"\n')
    line = started(slurm, "train.sbatch", {**PART, "HPCPS_CONFIG": "run.toml"})
    assert "log.dir=hpcps-run-77 " in line and "checkpoint" not in line and "heterogeneous" not in line


SCRIPTS = [
    ("--worker-num 3 train.py a", ["--ntasks=4"], "--worker-num=3 train.py a"),
    ("-p gpu -n 4 --log-dir=l train.py", ["--partition=gpu", "--ntasks=4"], "--log-dir=l train.py"),
    (
        "--partition cpu --ntasks 1 : --nodes=2 --slurm=--exclusive --sync-mode async train.py",
        ["--partition=cpu", "--ntasks=1", "hetjob", "--nodes=2", "--exclusive"],
        "--sync-mode=async train.py",
    ),
]


@pytest.mark.parametrize(("line", "directives", "rest"), SCRIPTS, ids=["workers", "ranks", "components"])
def test_sbatch_writes_such_a_script(slurm: Path, line: str, directives: list[str], rest: str) -> None:
    assert main(["sbatch", *line.split()]) == 0
    text = (slurm / "sbatch.log").read_text().splitlines()
    found = [words.removeprefix("#SBATCH ") for words in text if words.startswith("#SBATCH")]
    assert found[0] == "--job-name=train"
    assert [words for words in found[1:] if words != "--requeue --open-mode=append"] == directives
    assert text[-1] == f"exec {sys.executable} -m hpcps launch --requeue {rest}"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("--gpus=a100:4 --gpus=v100:8 train.py", "cannot ask for a100:4 and v100:8 by --gpus twice"),
        ("--gpus=a100:4 : train.py", "cannot write the script: kind 2 of the nodes has no flags of Slurm"),
        ("train.py", "cannot write the script: the number of ranks is not known; pass --worker-num, or --ntasks"),
        ("--partitoin=gpu train.py", "cannot accept flag '--partitoin': unknown, nearest is --partition"),
        ("-n 3 --wrap=ls train.py", "cannot accept flag '--wrap': hpcps sbatch writes the command"),
        ("-n 3 --slurm=hetjob train.py", "cannot accept --slurm='hetjob': need a flag of sbatch"),
        ("-n 3 -o", "cannot accept flag '-o': no value, need one; write --output=VALUE"),
        ("-n 3 trian.py", "cannot run 'trian.py': no such file"),
    ],
)
def test_invalid_submissions_are_refused(slurm: Path, capsys: pytest.CaptureFixture[str], line: str, text: str) -> None:
    assert main(["sbatch", *line.split()]) == 2
    assert capsys.readouterr().err.startswith(f"hpcps sbatch: {text}")
    assert not (slurm / "sbatch.log").exists()


def written(capsys: pytest.CaptureFixture[str], *words: str) -> list[str]:
    """The lines of the batch script, without those that every script has."""
    assert main(["sbatch", "--dry-run", *words]) == 0
    return [line.removeprefix("#SBATCH ") for line in capsys.readouterr().out.split("\n")[3:-1]]


@pytest.mark.parametrize(
    ("line", "directives"),
    [
        ("--gpus-per-node=1 --gpus 4 --mem_per_cpu=4G", "--gpus-per-node=1 --gpus=4 --mem-per-cpu=4G --cpus-per-gpu=4"),
        (
            "-ojob.out -e job.err -G=2 -t 1-00:00:00",
            "--output=job.out --error=job.err --gpus=2 --time=1-00:00:00 --cpus-per-gpu=4",
        ),
        ("--exclusive", "--exclusive"),
        ("--exclusive=user --nice=-5 -HQ", "--exclusive=user --nice=-5 --hold --quiet"),
        ("--array 0-3%2 -d afterok:7", "--array=0-3%2 --dependency=afterok:7"),
        ("-w gpu[01-04,07]", "'--nodelist=gpu[01-04,07]'"),
        ("--requeue --no-requeue --open-mode=truncate", "--no-requeue --open-mode=truncate"),
        ("-o ~/%j.out", "--output=/home/a/%j.out"),
        ("--stepmgr --oom-kill-step --resv-ports=2", "--stepmgr --oom-kill-step --resv-ports=2"),
        ("--resources flat:2 --spread-segments", "--resources=flat:2 --spread-segments"),
        ("--consolidate-segments", "--consolidate-segments"),
        ("--slurm --of-site=1", "--of-site=1"),
    ],
)
def test_the_flags_of_sbatch_are_passed_on(
    slurm: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], line: str, directives: str
) -> None:
    monkeypatch.setenv("HOME", "/home/a")
    *found, command = written(capsys, "-n3", "--heterogeneous", *line.split(), "train.py", "-o", "x", ":")
    assert found == ["--ntasks=3", *directives.split()]
    assert command.endswith(" launch --requeue --heterogeneous=on train.py -o x :")


def test_a_job_inherits_nothing_of_the_job_that_submits_it(slurm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    of_job = """SLURM_JOB_ID SLURM_NTASKS SLURM_NPROCS SLURM_STEP_ID SLURM_MEM_PER_CPU SLURM_MEM_PER_NODE SLURM_CPU_BIND
    SLURM_CPUS_PER_TASK SLURM_RESTART_COUNT SLURM_ARRAY_JOB_ID SLURMD_NODENAME SRUN_DEBUG PMIX_RANK PMI_FD
    SLURM_MPI_TYPE CUDA_VISIBLE_DEVICES"""
    of_user = {"SLURM_CONF", "SBATCH_ACCOUNT", "PMIX_MCA_gds", "CUDA_HOME"}
    given = {*of_job.split(), *of_user}
    for name in given:
        monkeypatch.setenv(name, "1")
    (slurm / "sbatch").write_text('#!/bin/sh\nenv >"$0.log"\n')
    assert main(["sbatch", "--gpus=4", "train.py"]) == 0
    assert given & {line.partition("=")[0] for line in (slurm / "sbatch.log").read_text().splitlines()} == of_user


def test_the_error_for_an_unknown_flag_says_how_to_pass_it_to_sbatch(
    slurm: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sbatch", "-n3", "--of-site=1", "train.py"]) == 2
    assert capsys.readouterr().err.endswith("write --slurm=--of-site=1\n")


@pytest.mark.parametrize("flag", ["--job-name=", "--comment=", "-o", "--slurm=--x=", "--num-ranks="])
@pytest.mark.parametrize("character", ["\n", "\r", "\x0b"])
def test_a_directive_is_one_line(slurm: Path, capsys: pytest.CaptureFixture[str], flag: str, character: str) -> None:
    assert main(["sbatch", "-n3", f"{flag}a{character}b", "train.py"]) == 2
    assert "it has a line break or another control character" in capsys.readouterr().err
    assert not (slurm / "sbatch.log").exists()


def test_the_command_is_one_line_that_gives_the_script_its_arguments(
    slurm: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["--log-dir=a\nb", "train.py", "x\n#SBATCH --hold", "it's\r\n\\n$HOME", "", "é\tb", "\udcff", "`ls` $(ls)"]
    (slurm / "show").write_text('#!/bin/sh\nprintf "%s\\0" "$@"\n')
    (slurm / "show").chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(slurm / "show"))
    _, command = written(capsys, "-n3", *words)
    shown = subprocess.run(["bash", "-c", command], capture_output=True, check=True).stdout
    assert os.fsdecode(shown).split("\0")[4:-1] == words


def test_a_job_in_another_directory_finds_its_files(slurm: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (slurm / "work").mkdir()
    (slurm / "work" / "run.toml").write_text("worker_num = 2")
    assert written(capsys, "-D", "work", "--config=run.toml", "train.py", "data") == [
        "--chdir=work",
        "--ntasks=3",
        f"exec {sys.executable} -m hpcps launch --requeue --config={slurm}/work/run.toml {slurm}/train.py data",
    ]


def test_endpoints_may_be_host_lists(
    slurm: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "77")
    assert main(["launch", "--dry-run", "--server-endpoints=s", "--worker-endpoints=n[08-09,11]", "train.py"]) == 0
    assert " --ntasks=4 --distribution=arbitrary --nodelist=s,n08,n09,n11 " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("-n3 --array=0-3%2 --checkpoint-dir=runs", "all tasks of the array use"),
        ("-n3 --array=0-3%1 --checkpoint-dir=runs", ""),
        ("-n3 --array=0-3", ""),
        ("-N2 --gpus-per-node=a100:4", ""),
        ("-N2 --gres=gpu:2", ""),
        ("-N2 --gpus-per-node=1", ""),
        ("-N2 --gpus-per-node=4 --ntasks-per-node=4", ""),
    ],
)
def test_a_doubtful_allocation_gets_a_warning(
    slurm: Path, flags: str, warning: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sbatch", "--dry-run", *flags.split(), __file__]) == 0
    said = capsys.readouterr().err
    assert warning in said and bool(said) == bool(warning)


@pytest.mark.parametrize(
    ("line", "directives"),
    [
        ("--gpus-per-task=1 --worker-num 8", "--gpus-per-task=1 --ntasks=8 --cpus-per-task=4"),
        ("--gpus-per-task=2 --worker-num 8 -c 2", "--gpus-per-task=2 --cpus-per-task=2 --ntasks=9"),
        ("--gres=gpu:2 --exclusive", "--gres=gpu:2 --exclusive"),
        (
            "--restarts 2 --nnodes 1:3 -G a100:4 : -G v100:2",
            "--gpus=a100:4 --cpus-per-gpu=4 --no-kill hetjob --gpus=v100:2 --cpus-per-gpu=4 --no-kill",
        ),
    ],
)
def test_sbatch_asks_for_no_gpu_for_a_server_and_for_enough_cpus(slurm, capsys, line, directives):
    assert written(capsys, *line.split(), "train.py")[:-1] == directives.split()


def test_sbatch_leaves_the_cpus_to_a_site_that_has_a_default(slurm, capsys):
    (slurm / "scontrol").write_text("#!/bin/sh\necho JobDefaults=DefCpuPerGPU=16\n")
    assert written(capsys, "--gpus=2", "train.py")[:-1] == ["--gpus=2"]


FOUR_AND_TWO = {
    "SLURM_JOB_ID": "77",
    "SLURM_JOB_NODELIST": "a,b",
    "SLURM_JOB_CPUS_PER_NODE": "16,8",
    "SLURM_NTASKS": "6",
    "SLURM_TASKS_PER_NODE": "4,2",
    "SLURM_GPUS_PER_TASK": "1",
}
PER_GPU = (
    "--ntasks=7 --distribution=arbitrary --nodelist=a,a,a,a,a,b,b --overcommit --gpus=6 env SLURM_GPUS_PER_TASK=1 "
)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", PER_GPU),
        ("--worker-num=6", PER_GPU),
        ("--nnodes=2 --nproc-per-node=gpu", PER_GPU),
        ("--capacity-prior=2:2:2:2:1:1", PER_GPU),
        ("--capacity-prior=2:2:2:1:1", "--ntasks=6 /"),
        ("--worker-num=5", "--ntasks=6 /"),
        ("-n 6", "--ntasks=6 /"),
    ],
)
def test_each_gpu_gets_a_worker_unless_the_command_counts_otherwise(slurm, monkeypatch, capsys, flags, expected):
    nodes = "JobId=77 JobName=x\n  Nodes=a CPU_IDs=0 Mem=0 GRES=gpu:4(IDX:0-3)\n"
    nodes += "  Nodes=b CPU_IDs=0 Mem=0 GRES=gpu:2(IDX:0-1)\n"
    (slurm / "scontrol.job").write_text(nodes)
    for name, value in FOUR_AND_TWO.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--dry-run", *flags.split(), "train.py"]) == 0
    line = capsys.readouterr().out
    assert f"--cpu-bind=none {expected}" in line
    assert line.startswith("env --unset=SLURM_GPUS_PER_TASK ") == (expected == PER_GPU)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trains", "num_before", "said"),
    [(1, 0, "and requeued"), (0, 0, "without a training step"), (1, 10, "more than 10 times")],
)
def test_the_steps_of_a_ddp_script_count_as_progress_but_not_forever(
    slurm, monkeypatch, capsys, trains, num_before, said
):
    (slurm / "srun").write_text(f"#!{sys.executable}\n{REPORTING_JOB.format(trains=trains, code=139)}")
    (slurm / "hpcps-run-77").mkdir()
    (slurm / "hpcps-run-77" / "losses-77").write_text("lost\n" * num_before)
    for name, value in {**PART, "SLURM_RESTART_COUNT": "3"}.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--requeue", "--ddp", "train.py"]) == 139
    assert said in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("trains", "num_attempts"), [(1, 4), (0, 2)])
def test_a_ddp_script_is_restarted_while_it_trains(slurm, monkeypatch, trains, num_attempts):
    (slurm / "srun").write_text(f"#!{sys.executable}\n{REPORTING_JOB.format(trains=trains, code=1)}")
    for name, value in PART.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--restarts=3", "--ddp", "train.py"]) == 1
    assert len((slurm / "attempts").read_text()) == num_attempts


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code", "is_lost"), [("code=255", 255, False), ("role='worker'", 1, True)])
def test_the_reports_of_the_ranks_tell_a_loss_from_an_error(slurm, monkeypatch, status, code, is_lost):
    job = REPORTING_JOB.replace("num_steps={trains}", status).format(code=code)
    (slurm / "srun").write_text(f"#!{sys.executable}\n{job}")
    for name, value in PART.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--requeue", "train.py"]) == code
    assert (slurm / "scontrol.log").exists() == is_lost


REPORTING_JOB = """
import os, sys
if "--mpi=list" not in sys.argv:
    from hpcps.runtime.supervisor_protocol import ADDRESS_VARIABLE, Status, connect

    with open("attempts", "a") as file:
        file.write(".")
    connect(os.environ[ADDRESS_VARIABLE]).send(Status(num_steps={trains}))
    sys.exit({code})
"""


@pytest.mark.parametrize(
    ("first_gpus", "flags", "num_servers", "num_ranks"),
    [
        ("", "", 2, 6),
        ("gpu:2(IDX:0-1)", "", 1, 7),
        ("gpu:2(IDX:0-1)", "--worker-num=5", 1, 6),
        ("gpu:2(IDX:0-1)", "--worker-num=4", 2, 6),
    ],
)
def test_the_first_component_serves_unless_it_has_gpus(
    slurm, monkeypatch, capsys, first_gpus, flags, num_servers, num_ranks
):
    records = [
        f"JobId={job} x\n Nodes={node} CPU_IDs=0 GRES={gpus}\n"
        for job, node, gpus in [(77, "a", first_gpus), (78, "b", "gpu:4(IDX:0-3)")]
    ]
    (slurm / "scontrol.job").write_text("".join(records))
    environ = {"SLURM_JOB_ID": "77", "SLURM_HET_SIZE": "2", "SLURM_JOB_CPUS_PER_NODE": "2"}
    for index, (node, tasks) in enumerate([("a", 2), ("b", 4)]):
        own = {"JOB_ID": 77 + index, "JOB_NODELIST": node, "NTASKS": tasks, "TASKS_PER_NODE": tasks}
        environ |= {f"SLURM_{name}_HET_GROUP_{index}": str(value) for name, value in own.items()}
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    assert main(["launch", "--dry-run", "--requeue", *flags.split(), "train.py"]) == 0
    line = capsys.readouterr().out
    assert f" --default=server_num={num_servers} " in line
    assert sum(map(int, re.findall(r"--ntasks=(\d+)", line))) == num_ranks


def test_the_help_of_sbatch_has_the_defaults_of_the_job(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["sbatch", "--help-all"])
    text = "".join(capsys.readouterr().out.split())  # lines wrap at hyphens too
    for default in re.findall(r"dir=(\S+)", SAVED):
        assert f"default:{default.replace('77', 'JOBID')}" in text
    assert "default:thesite's,or4" in text
