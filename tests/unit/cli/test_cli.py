"""The command line: the split into flags and program, errors, what run and launch do, and what they import."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from hpcps.cli import launch, run
from hpcps.cli.child import run_child
from hpcps.cli.main import COMMANDS, main
from hpcps.cli.options import Request, read_request, split_arguments
from hpcps.errors import ConfigError
from hpcps.runtime import process

HEAVY = ("mpi4py", "torch", "cupy", "h5py", "numpy", "hpcps.launch.mpirun", "hpcps.runtime")

SPLITS = [
    ("--seed 3 train.py --seed 4", ["--seed=3"], ["train.py", "--seed", "4"]),
    ("--seed=3 train.py", ["--seed=3"], ["train.py"]),
    ("--server_num 2 --sync_group_size=3 t.py", ["--server-num=2", "--sync-group-size=3"], ["t.py"]),
    ("--log_dir a_b t.py", ["--log-dir=a_b"], ["t.py"]),
    ("--heterogeneous train.py", ["--heterogeneous=on"], ["train.py"]),
    ("--heterogeneous off train.py", ["--heterogeneous=off"], ["train.py"]),
    ("--heterogeneous=no train.py", ["--heterogeneous=no"], ["train.py"]),
    ("--heterogeneous --seed 1", ["--heterogeneous=on", "--seed=1"], []),
    ("--no_heterogeneous train.py", ["--heterogeneous=off"], ["train.py"]),
    ("--fault_tolerant t.py", ["--fault-tolerant=on"], ["t.py"]),
    ("--fault_tolerant t.py", ["--fault-tolerant=on"], ["t.py"]),
    ("--fault_tolerant off t.py", ["--fault-tolerant=off"], ["t.py"]),
    ("--set a.b=c --set d=-e t.py", ["--set=a.b=c", "--set=d=-e"], ["t.py"]),
    ("--seed -1 t.py", ["--seed=-1"], ["t.py"]),
    ("--seed 1 -m pkg.mod -n 3", ["--seed=1"], ["-m", "pkg.mod", "-n", "3"]),
    ("--seed 1 -- --odd.py", ["--seed=1"], ["--odd.py"]),
    ("-n 4 --dry-run t.py -n 5", ["--num-ranks=4", "--dry-run"], ["t.py", "-n", "5"]),
    ("-n4 t.py", ["--num-ranks=4"], ["t.py"]),
    ("", [], []),
]


@pytest.mark.parametrize(("line", "flags", "program"), SPLITS, ids=[row[0] or "nothing" for row in SPLITS])
def test_flags_end_where_the_program_starts(line: str, flags: list[str], program: list[str]) -> None:
    assert split_arguments(launch.make_parser(), line.split()) == (flags, program)


REFUSED = [
    ("--sync-mod hybrid t.py", "cannot accept flag '--sync-mod': unknown, nearest is --sync-mode; write that"),
    ("--sync_grup_size=3 t.py", "cannot accept flag '--sync_grup_size': unknown, nearest is --sync-group-size;"),
    ("--server 2 t.py", "cannot accept flag '--server': unknown, nearest is --server-num; write that"),
    (
        "--qqq t.py",
        "cannot accept flag '--qqq': unknown, no similar flag exists; remove it, or see hpcps run --help-all",
    ),
    ("--nproc-per-node 2 t.py", "cannot accept flag '--nproc-per-node': unknown, nearest is --worker-num"),
    ("-x t.py", "cannot accept flag '-x': unknown, no similar flag exists"),
    ("-n 4 t.py", "cannot accept flag '-n': unknown"),
    ("--seed", "cannot accept flag '--seed': no value, need one; write --seed=VALUE"),
    ("--show-config=yes", "cannot accept flag '--show-config=yes': got 'yes', it takes no value"),
]


@pytest.mark.parametrize(("line", "text"), REFUSED, ids=[row[0] for row in REFUSED])
def test_wrong_flags_are_refused_on_stderr(line: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", *line.split()]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith(f"hpcps run: {text}")


def request(line: str, environ: dict[str, str] | None = None) -> Request:
    return read_request(launch.make_parser(), shlex.split(line), environ or {})


def test_every_flag_sets_its_setting() -> None:
    config = request(
        "--server-num 2 --worker-num 6 --heterogeneous --sync-mode hybrid --sync-group-size 3 --overlap 1 --seed 5"
        " --worker-endpoints ip1:1,ip2:2 --server-endpoints sip1:1 --emulate-speeds 3:2:1:1 --emulate-sample-s 0.5"
        " --capacity-prior 2,1 --comm-mode messages --log-dir runs --set window.mad_k=2"
        " --set window.deadline=mad"
    ).resolved.config
    assert (config.server_num, config.worker_num, config.heterogeneous) == (2, 6, True)
    assert (config.sync_mode, config.sync_group_size, config.overlap, config.seed) == ("hybrid", 3, 1, 5)
    assert (config.worker_endpoints, config.server_endpoints) == (("ip1:1", "ip2:2"), ("sip1:1",))
    assert (config.emulate.speeds, config.emulate.sample_s) == ((3.0, 2.0, 1.0, 1.0), 0.5)
    assert (config.capacity.prior, config.comm.mode, config.log.dir) == ((2.0, 1.0), "messages", "runs")
    assert config.window.mad_k == 2.0
    emulate = request(
        "--emulate-script 300:0=1,400:s1=25e6 --emulate-server-bytes-per-s 1e8:25e6 --set emulate.link_bytes_per_s=5"
    ).resolved.config.emulate
    assert (emulate.script, emulate.server_bytes_per_s) == (("300:0=1", "400:s1=25e6"), (1e8, 25e6))
    assert request("--emulate-trace times.txt").resolved.config.emulate.trace == "times.txt"


@pytest.mark.parametrize(
    ("line", "seed", "heterogeneous"),
    [
        ("--seed 1 --set seed=2", 2, False),
        ("--set seed=2 --seed 1", 1, False),
        ("--heterogeneous --no-heterogeneous", 0, False),
        ("--no-heterogeneous --heterogeneous", 0, True),
        ("--heterogeneous --set heterogeneous=off", 0, False),
    ],
)
def test_the_later_of_two_values_wins(line: str, seed: int, heterogeneous: bool) -> None:
    config = request(line).resolved.config
    assert (config.seed, config.heterogeneous) == (seed, heterogeneous)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--fault_tolerant --fault-tolerant=off", False),
        ("--fault-tolerant --set fault_tolerant=off", False),
        ("--set fault_tolerant=off --set fault-tolerant=off --set fault_tolerant=on", True),
        ("--fault-tolerant=off --set fault_tolerant=off --fault_tolerant", True),
    ],
)
def test_the_later_of_two_spellings_wins(line: str, expected: bool) -> None:
    assert request(line).resolved.config.fault_tolerant is expected


def test_the_command_line_overrides_the_file_and_ranks_read_the_same_file(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text("seed = 1\nserver_num = 3\n")
    by_flag = request(f"--config {path} --seed 2 t.py")
    by_variable = request("--seed 2 t.py", {"HPCPS_CONFIG": str(path)})
    for made in (by_flag, by_variable):
        assert (made.resolved.config.seed, made.resolved.config.server_num) == (2, 3)
        assert made.resolved.sources["seed"] == "command line"
        assert made.resolved.sources["server_num"] == f"file {path}"
        assert made.flags == (f"--config={path}", "--seed=2")


@pytest.mark.parametrize("command", ["run", "launch"])
def test_show_config_prints_all_and_runs_nothing(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--show-config", "--seed", "3", "no-such-file.py"]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["seed", "=", "3", "#", "command", "line"] in lines
    assert ["comm.mode", "=", '"auto"', "#", "default"] in lines


def test_show_config_under_a_launcher_prints_once(capsys: pytest.CaptureFixture[str]) -> None:
    outputs = []
    for rank in ("0", "1"):
        assert run.main(["--show-config"], {"PMI_SIZE": "2", "PMI_RANK": rank}) == 0
        outputs.append(bool(capsys.readouterr().out))
    assert outputs == [True, False]


@pytest.mark.parametrize(
    ("program", "text"),
    [
        ([], "cannot run a script: none given, need one; write hpcps run [flags] script.py [arguments]"),
        (["-m"], "cannot run a script: none given, need one; write hpcps run [flags] script.py [arguments]"),
        (["trian.py"], "need a Python script; did you mean 'train.py'"),
        (["sub/trian.py"], "need a Python script; did you mean 'sub/train.py'"),
        (["none/at/all.py"], "need a Python script; give its path, or -m and a module"),
        (["sub"], "cannot run 'sub': no such file in"),
    ],
)
def test_a_missing_script_is_an_error(
    program: list[str], text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sub").mkdir()
    for name in ("train.py", "sub/train.py"):
        (tmp_path / name).touch()
    with pytest.raises(ConfigError) as caught:
        run.check_program(program, "hpcps run")
    assert text in str(caught.value)


@pytest.fixture
def guarded(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace abort_on_error by a stub, list what it saw, and restore the process state that a run changes."""
    seen: list[str] = []

    @contextlib.contextmanager
    def abort_stub(_: process.ProcessState) -> Iterator[None]:
        seen.append("enter")
        try:
            yield
        except ValueError as error:
            seen.append(f"caught {error}")
            raise SystemExit(1) from error
        seen.append("leave")

    monkeypatch.setattr("hpcps.runtime.failures.abort_on_error", abort_stub)
    monkeypatch.setattr(process, "PROCESS", process.ProcessState())
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    monkeypatch.setattr(sys, "argv", ["before"])
    monkeypatch.setattr(sys, "path", ["first", *sys.path])
    return seen


def test_run_gives_the_script_its_arguments_path_and_settings(
    guarded: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "beside.py").write_text("WORD = 'neighbour'\n")
    script = tmp_path / "train.py"
    script.write_text(
        "import sys, beside\nfrom hpcps.core.settings import resolve\nfrom hpcps.runtime.process import PROCESS\n"
        "print(__name__, sys.argv, beside.WORD, resolve(PROCESS.overrides()).config.seed)\n"
    )
    assert main(["run", "--seed", "8", str(script), "--seed", "9"]) == 0
    assert capsys.readouterr().out == f"__main__ {[str(script), '--seed', '9']} neighbour 8\n"
    assert guarded == ["enter", "leave"]
    assert sys.path[0] == str(tmp_path)


def test_run_takes_a_module(
    guarded: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train_by_module.py").write_text("import sys\nprint(__name__, sys.argv[1:])\n")
    assert main(["run", "-m", "train_by_module", "--lr", "3"]) == 0
    assert capsys.readouterr().out == "__main__ ['--lr', '3']\n"


def test_errors_and_exits_of_the_script_go_through_abort_on_error(guarded: list[str], tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("raise ValueError('bad batch')\n")
    with pytest.raises(SystemExit) as caught:
        main(["run", str(script)])
    assert (caught.value.code, guarded) == (1, ["enter", "caught bad batch"])
    script.write_text("raise SystemExit(7)\n")
    with pytest.raises(SystemExit) as caught:
        main(["run", str(script)])
    assert caught.value.code == 7


def test_nothing_is_pending_after_a_refused_line(guarded: list[str]) -> None:
    assert main(["run", "--seed", "x", "t.py"]) == 2
    assert (process.PROCESS.overrides(), guarded) == ((), [])


@pytest.fixture
def mpirun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A program that says it is Open MPI's mpirun and is the only launcher; it runs its last word by sh."""
    path = tmp_path / "bin" / "mpirun"
    path.parent.mkdir()
    path.write_text(
        "#!/bin/sh\nif [ \"$1\" = --version ]; then echo 'mpirun (Open MPI) 5.0.11'; exit; fi\n"
        'echo "$*" >>"$0.calls"\nfor last; do :; done\nexec sh -c "$last"\n'
    )
    path.chmod(0o755)
    monkeypatch.setenv("PATH", f"{path.parent}:{os.environ['PATH']}")
    monkeypatch.setattr(sys, "executable", str(path.parent / "python"))
    for name in [n for n in os.environ if n.startswith(("SLURM_", "OMPI_", "PMI", "HPCPS_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MPI4PY_LIBMPI", "/x/libmpi.so.40")
    monkeypatch.setattr("hpcps.launch.environment.usable_cores", lambda: 2)
    monkeypatch.setattr("hpcps.launch.gpus.count_gpus", lambda environ: 0)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr("hpcps.launch.environment.installed_wheels_conflict", lambda: None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    return path


@pytest.mark.parametrize(
    ("line", "flags", "rest"),
    [
        (
            "--worker-num 3 train.py --lr 1",
            "--oversubscribe --allow-run-as-root --bind-to none -n 4",
            "--worker-num=3 train.py --lr 1",
        ),
        ("-n 2 train.py", "--allow-run-as-root --bind-to none -n 2", "train.py"),
        ("-n 1 --worker-num 3 train.py", "--allow-run-as-root --bind-to none -n 1", "--worker-num=3 train.py"),
        (
            "--worker_endpoints a:1,b:2,b:3 --server_endpoints s:1 train.py",
            "--allow-run-as-root --bind-to none --host s:1,a:1,b:2 -x MPI4PY_LIBMPI -n 4",
            "--worker-endpoints=a:1,b:2,b:3 --server-endpoints=s:1 train.py",
        ),
    ],
)
def test_dry_run_prints_the_whole_command(
    mpirun: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    line: str,
    flags: str,
    rest: str,
) -> None:
    for name in set(os.environ) - {"PATH", "MPI4PY_LIBMPI"}:
        monkeypatch.delenv(name)
    assert main(["launch", "--dry-run", *line.split()]) == 0
    out, err = capsys.readouterr()
    assert out == f"{mpirun} {flags} {sys.executable} -m hpcps run {rest}\n"
    assert "hpcps launch: --allow-run-as-root: the user is root\n" in err


@pytest.mark.parametrize(
    ("flags", "more"), [("--server-endpoints=a --worker-endpoints=b", {}), ("-n 2", {"PBS_JOBID": "1"})]
)
def test_other_hosts_get_the_variables_of_the_libraries(mpirun, capsys, flags, more):
    names = ["HF_HOME", "NCCL_DEBUG", "PYTHONPATH", "UCX_TLS"]
    environ = {**dict.fromkeys([*names, "CUDA_VISIBLE_DEVICES", "DISPLAY"], "x"), **more}
    assert launch.main(["--dry-run", *flags.split(), "train.py"], environ) == 0
    assert f" {' '.join(f'-x {name}' for name in names)} -n 2 " in capsys.readouterr().out


LAUNCH_REFUSED = [
    ("train.py", 2, "cannot launch: the number of ranks is not known; pass --worker-num, or -n for all ranks"),
    ("-n two train.py", 2, "cannot launch 'two' ranks: need an integer of at least 1"),
    ("-n 0 train.py", 2, "cannot launch '0' ranks: need an integer of at least 1"),
    ("-n 4 --worker-num 6 --server-num 2 train.py", 2, "cannot launch 4 ranks: worker_num 6 and server_num 2 make 8"),
    ("-n 2 --server-num 2 train.py", 2, "cannot launch 2 ranks: server_num is 2, need at least one rank more"),
    ("-n 3 --worker-endpoints a,b train.py", 2, "cannot place the servers: workers and servers both need hosts"),
    ("-n 2 --server-endpoints s train.py", 2, "cannot place the workers: workers and servers both need hosts"),
    ("-n 2 --server-num 1 --server-endpoints s,t --worker-endpoints a train.py", 2, "cannot place the servers: got 2"),
    ("--worker-num 3 --requeue train.py", 2, "cannot requeue the job: this is not a Slurm job; leave out"),
    ("--worker-num 3 trian.py", 2, "cannot run 'trian.py': no such file in"),
    ("--worker-num 3", 2, "cannot run a script: none given, need one; write hpcps launch [flags] script.py"),
]


@pytest.mark.parametrize(("line", "code", "text"), LAUNCH_REFUSED, ids=[row[0] for row in LAUNCH_REFUSED])
def test_invalid_launches_are_refused(
    mpirun: Path, capsys: pytest.CaptureFixture[str], line: str, code: int, text: str
) -> None:
    assert main(["launch", *line.split()]) == code
    assert capsys.readouterr().err.startswith(f"hpcps launch: {text}")


@pytest.mark.parametrize(
    ("environ", "text"),
    [
        ({"OMPI_COMM_WORLD_SIZE": "4"}, "mpirun of Open MPI started this process (OMPI_COMM_WORLD_SIZE=4),"),
        ({"PMIX_RANK": "0"}, "a PMIx launcher started this process (PMIX_RANK=0),"),
    ],
)
def test_launch_inside_a_rank_is_refused(
    mpirun: Path, capsys: pytest.CaptureFixture[str], environ: dict[str, str], text: str
) -> None:
    assert launch.main(["-n", "2", "train.py"], environ) == 1
    assert capsys.readouterr().err.startswith(f"hpcps launch: cannot launch inside a rank: {text}")


@pytest.mark.parametrize(("word", "code"), [("exit 0", 0), ("exit 5", 5), ("kill -KILL $$", 137)])
def test_launch_returns_the_exit_code_of_its_child(mpirun: Path, word: str, code: int) -> None:
    before = signal.getsignal(signal.SIGTERM)
    assert main(["launch", "-n", "2", "train.py", word]) == code
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.parametrize("name", ["TERM", "USR1", "HUP"])
def test_launch_forwards_signals_to_its_child(mpirun: Path, name: str) -> None:
    # The child signals its parent, which must hand the signal back; a parent that died of it leaves no code 42.
    word = f"sleep 8 & trap 'kill $!; exit 42' {name}; kill -{name} $PPID; wait"
    number = getattr(signal, f"SIG{name}")
    before = signal.signal(number, signal.SIG_DFL)  # under nohup HUP is ignored, and stays so in children
    try:
        assert main(["launch", "-n", "2", "train.py", word]) == 42
    finally:
        signal.signal(number, before)


@pytest.mark.parametrize(
    ("name", "flags", "num_restarts"),
    [("USR1", [], 1), ("USR2", [], 1), ("USR1", ["--checkpoint-dir=c"], 0), ("TERM", [], 0)],
)
def test_only_a_signal_that_asks_for_the_end_turns_restarts_off(
    mpirun: Path, capsys: pytest.CaptureFixture[str], name: str, flags: list[str], num_restarts: int
) -> None:
    word = f"sleep 8 & trap 'kill $!; exit 42' {name}; kill -{name} $PPID; wait"
    assert main(["launch", "-n", "2", "--restarts=1", *flags, "train.py", word]) == 42
    assert capsys.readouterr().err.count("; restarting it") == num_restarts


def test_a_signal_that_another_thread_takes_is_forwarded(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    os.mkfifo(ready)

    def take_signal() -> None:
        ready.read_text()
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

    thread = threading.Thread(target=take_signal)
    thread.start()
    # Starting Python gives the parent the time to begin its wait.
    word = f"sleep 8 & trap 'kill $!; exit 42' TERM; {sys.executable} -c pass; echo >{ready}; wait"
    assert run_child(["sh", "-c", word], os.environ) == (42, True)
    thread.join()


def test_a_script_that_fails_twice_alike_is_not_started_again(
    mpirun: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--restarts", "5", f"--checkpoint-dir={tmp_path}", "--time-limit=60s"]
    assert main(["launch", "-n", "2", *flags, "train.py", "exit 2 --time-limit=7"]) == 2
    reported = capsys.readouterr().err
    assert reported.count("; restarting it") == 1
    assert "the script failed again without a new checkpoint" in reported
    first, second = Path(f"{mpirun}.calls").read_text().splitlines()
    assert second.split("--time-limit=")[-2].startswith(("59s", "60s"))
    assert first.endswith(" exit 2 --time-limit=7")
    assert second.endswith(" exit 2 --time-limit=7")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "code", "num_restarts"), [([], 137, 10), ([], 1, 0), (["--restarts=2"], 137, 12)], ids=str
)
def test_a_fault_tolerant_job_restarts_after_ten_losses_but_not_after_an_error(
    mpirun: Path, capsys: pytest.CaptureFixture[str], flags: list[str], code: int, num_restarts: int
) -> None:
    assert main(["launch", "-n", "2", "--fault-tolerant", *flags, "train.py", f"exit {code}"]) == code
    assert capsys.readouterr().err.count("; restarting it") == num_restarts


def test_a_launcher_that_vanishes_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_child(["/no/such/mpirun"], {}) == (1, True)
    assert "cannot start '/no/such/mpirun': No such file or directory" in capsys.readouterr().err


def test_help_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 0
    out = capsys.readouterr().out
    assert all(f"  {name}" in out and text in out for name, text in COMMANDS.items())


@pytest.mark.parametrize("command", ["run", "launch"])
def test_help_of_a_command_documents_the_flags(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main([command, "--seed", "1", "--help-all"])
    out = " ".join(capsys.readouterr().out.split())
    assert caught.value.code == 0
    assert "--sync-group-size N workers per sync group in hybrid mode; 0: chosen from the measured speeds" in out
    assert "--fault-tolerant" in out


def flags_in_help(words: list[str], capsys: pytest.CaptureFixture[str]) -> set[str]:
    with pytest.raises(SystemExit, match="0"):
        main(words)
    return set(re.findall(r"^  (?:-\w(?: \S+)?, )?(--[\w-]+)", capsys.readouterr().out, re.MULTILINE))


def test_help_shows_ten_flags(capsys: pytest.CaptureFixture[str]) -> None:
    shown = flags_in_help(["launch", "--help"], capsys) - {"--help", "--help-all"}
    assert len(shown) == 10 and {"--worker-num", "--ddp", "--restarts"} < shown


@pytest.mark.parametrize("command", ["run", "launch", "sbatch", "doctor", "probe", "compare"])
def test_help_all_shows_the_other_flags(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    short, full = (flags_in_help([command, flag], capsys) for flag in ("-h", "--help-all"))
    assert "--help-all" in short and "--emulate-trace" in full - short and short < full


@pytest.mark.parametrize(
    ("word", "hint"), [("rnu", "write hpcps run"), ("train.py", "write hpcps run train.py to run a script")]
)
def test_an_unknown_command_is_refused(word: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([word]) == 2
    expected = f"hpcps: cannot run command {word!r}: unknown, need {' or '.join(COMMANDS)}; {hint}\n"
    assert capsys.readouterr().err == expected


def test_help_and_version_load_nothing_heavy() -> None:
    program = (
        "import sys\nfrom hpcps.cli.main import main\n"
        "for words in (['--version'], ['--help'], ['run', '--help'], ['launch', '--help'], ['ckpt', '--help']):\n"
        "    try:\n        main(words)\n    except SystemExit:\n        pass\n"
        f"sys.stderr.write(' '.join(name for name in {HEAVY} if name in sys.modules))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr == ""
    assert done.stdout.startswith("hpcps ")


def test_python_m_hpcps_is_the_command() -> None:
    done = subprocess.run([sys.executable, "-m", "hpcps", "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("usage: hpcps")


def test_a_broken_pipe_of_a_script_is_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> int:
        raise BrokenPipeError

    monkeypatch.setattr("hpcps.cli.run.main", fail)
    with pytest.raises(BrokenPipeError):
        main(["run", "train.py"])


@pytest.mark.parametrize(("free_bytes", "code"), [(0, 0), (1 << 30, 1), (1 << 32, 0)])
def test_more_ranks_than_the_memory_holds_are_refused(
    mpirun: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], free_bytes: int, code: int
) -> None:
    monkeypatch.setattr("hpcps.cli.launch_command.free_memory", lambda: free_bytes)
    assert main(["launch", "--dry-run", "--worker-num", "19", "train.py"]) == code
    assert ("cannot start 20 ranks on this host" in capsys.readouterr().err) == bool(code)
