"""``hpcps plan`` from typed values, a profile and a run."""

import json
import shlex

import msgspec
import numpy as np
import pytest
from made_runs import made_run, recorded, save

from hpcps.cli.main import main
from hpcps.core.cluster import HostLink
from hpcps.forecast.inputs import FLAGS
from hpcps.telemetry.profile import Profile, RankProfile, Speed
from hpcps.telemetry.reader import read_run

JOB = "--speeds 3:2:1:1 --sample-time 15ms --global-batch 112 --model-size 5MB"
FAST, STEP_S = f"{JOB} --links 1000Tb/s", 0.24


@pytest.fixture
def plan(capsys):
    def run(words):
        assert main(["plan", *shlex.split(words), "--json"]) == 0, capsys.readouterr().err
        return json.loads(capsys.readouterr().out)

    return run


@pytest.fixture
def refused(capsys):
    def run(words):
        assert main(["plan", *shlex.split(words)]) in (1, 2)
        out, error = capsys.readouterr()
        assert not out and error.count("\n") == 1
        return error

    return run


@pytest.fixture
def without_local_steps(monkeypatch):
    """The advice is then that for sync mode, which has a closed form."""
    monkeypatch.setattr("hpcps.policy.cost_model.step_factor", lambda num_groups, period: 1e9 if num_groups > 1 else 1)


def step_s(plan, mode="sync"):
    return plan["modes"][mode]["step_s"]


def test_without_a_network_the_gain_is_that_of_balancing(plan):
    found = plan(FAST)
    assert found["batch_sizes"] == [48, 32, 16, 16] and found["recommended"] == "sync"
    assert found["ddp"]["step_s"] == pytest.approx(28 * 0.015, rel=1e-5)
    expected = {"step_s": STEP_S, "samples_per_s": 112 / STEP_S, "over_ddp": 1.75, "num_groups": 1}
    assert found["modes"]["sync"] == pytest.approx(expected | {"local_steps": 0, "step_factor": 1}, rel=1e-5)
    assert found["slowest_workers"] == {"workers": [2, 3], "gain": pytest.approx(1.4, rel=0.01), "is_worth_it": True}
    assert not found["another_server"]["is_worth_it"]


@pytest.mark.usefixtures("without_local_steps")
def test_on_slow_links_the_steps_are_the_time_of_the_bytes(plan):
    found, model_s = plan(f"{JOB} --links 1Mb/s --compression none"), 40 / 0.95
    assert found["ddp"]["step_s"] == pytest.approx(1.5 * model_s, rel=0.01)
    assert step_s(found) == pytest.approx(4 / 3 * model_s, rel=0.01)
    assert step_s(found, "async") == pytest.approx(4 * model_s, rel=0.01)
    assert found["another_server"] == {"gain": pytest.approx(10 / 9, rel=0.01), "is_worth_it": True}
    assert not found["slowest_workers"]["is_worth_it"]
    packed = plan(f"{JOB} --links 1Mb/s --compression int8")
    assert step_s(packed) == pytest.approx(step_s(found) / 4, rel=0.05) and packed["ddp"] == found["ddp"]


@pytest.mark.parametrize(("link", "codec"), [("250Mb/s", "int8"), ("100Gb/s", "none")])
def test_each_mode_has_the_codec_that_a_job_would_choose(plan, link, codec):
    flags = ("", "--compression none", f"--compression {codec}", "--compression auto")
    default, exact, fixed, auto = (plan(f"{JOB} --links {link} {each}")["modes"] for each in flags)
    assert default == fixed | {"sync": exact["sync"]} and auto == fixed


def test_what_cannot_overlap_with_backward_adds_to_the_step(plan):
    words, sum_s = f"{JOB} --links 1Gb/s", 4 / 3 * 0.04 / 0.95
    assert step_s(plan(words)) == pytest.approx(STEP_S + sum_s / 16)
    assert step_s(plan(f"{words} --last-tensor 4MB")) == pytest.approx(STEP_S + 0.8 * sum_s)
    assert step_s(plan(f"{words} --micro-batch 2")) == pytest.approx(STEP_S + sum_s - 15 / 16 * 2 / 3 * 0.01)


@pytest.mark.slow
def test_no_mode_is_faster_than_a_whole_sample_or_the_coordinator(plan):
    found = plan("--speeds 4x50:4x1 --links 1Tb/s --model-size 1MB --sample-time 200ms --global-batch 64")
    assert min(step_s(found, mode) for mode in found["modes"]) == 0.2 and found["recommended"] == "sync"
    found = plan("--speeds 2000x1 --links 1Tb/s --model-size 1MB --sample-time 1ms --global-batch 2000")
    assert (step_s(found), found["limit"]) == (pytest.approx(0.01), "the coordinator")


@pytest.mark.usefixtures("without_local_steps")
def test_a_host_behind_a_slow_link_is_named(plan, capsys):
    words = "--speeds 8x1 --workers-per-host 4 --links 100Gb/s:1Gb/s --model-size 500MB --sample-time 15ms"
    found = plan(words := f"{words} --global-batch 256 --compression none")
    assert found["slowest_links"]["workers"] == [4, 5, 6, 7] and found["int8"]["is_worth_it"]
    assert main(["plan", *words.split()]) == 0
    assert "workers on the slowest links (4): leave them out, for 4.57 times" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["--heterogeneous", "--ddp"])
def test_hosts_behind_a_slow_link_are_advised_to_make_local_steps(plan, capsys, kind):
    words = "--speeds 8x1 --workers-per-host 4 --links 100Gb/s:1Gb/s --model-size 500MB --sample-time 15ms"
    words += " --global-batch 256" + " --ddp" * (kind == "--ddp")
    found = plan(words)
    hybrid = found["modes"]["hybrid"]
    assert (hybrid["num_groups"], hybrid["local_steps"], hybrid["step_s"]) == (2, 8, pytest.approx(32 * 0.015))
    assert plan(f"{words} --compression none")["modes"]["hybrid"]["local_steps"] == 16
    assert hybrid["step_factor"] > 1.1 and found["command"].endswith(f"{kind} --sync-mode hybrid train.py")
    assert main(["plan", *words.split()]) == 0
    assert "the groups merge every 8 local steps" in capsys.readouterr().out


def test_a_ddp_script_gets_no_async_mode_and_its_flag(plan):
    found = plan(f"{FAST} --ddp")
    assert list(found["modes"]) == ["sync", "hybrid"] and found["command"].endswith(" --ddp train.py")


def test_spellings_agree(plan):
    words = "--sample-time 0.015s --global-batch 112 --model-size 5000000B"
    assert (
        plan(f"{words} --speeds 3,2,2x1 --links 4x125MB/s")
        == plan(f"{JOB} --links 1gbit")
        == plan(f"{JOB} --links 1GbE")
    )
    assert plan(f"{JOB} --links 1GBps") == plan(f"{JOB} --links 8Gbps")
    assert plan(f"{JOB} --workers-per-host 4")["modes"]["sync"]["step_s"] == pytest.approx(STEP_S)


def test_the_table_ends_with_a_command_that_works(capsys, tmp_path, monkeypatch):
    assert main(["plan", *FAST.split(), "--compression", "int8", "--server-num", "2"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[3:7]] == ["DDP", "sync", "hybrid", "async"]
    assert lines[4].split()[3:] == ["467", "1.75", "1", "recommended"]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert main(["launch", "--dry-run", *shlex.split(lines[-1])[2:]]) == 0
    assert " -n 6 " in capsys.readouterr().out


def test_a_profile_gives_speeds_links_and_caps(plan, refused, tmp_path):
    def speed(per_sample_s, cap=0):
        errors = {"error_frac": 0.0, "per_sample_error_s": 0.0, "held_samples": 9, "samples_per_s": 1 / per_sample_s}
        return Speed(share=40, fixed_s=0.01, per_sample_s=per_sample_s, max_samples=cap, **errors)

    speeds = (None, speed(0.001, cap=50), speed(0.003))
    ranks = [RankProfile(rank=n, host=f"h{n}", peak_bytes=0, free_bytes=0, speed=each) for n, each in enumerate(speeds)]
    links = tuple(HostLink(host=host, way="tcp", bytes_per_s=1e6) for host in ("h1", "h2"))
    path = tmp_path / "profile.json"
    path.write_bytes(msgspec.json.encode(Profile(s_star=2, model_bytes=16_000, ranks=tuple(ranks), links=links)))
    found = plan(str(path))
    assert found["batch_sizes"] == [50, 30] and step_s(found) == pytest.approx(0.1 + 0.001)
    assert found["slowest_workers"] == {"workers": [1], "gain": None, "is_worth_it": True}
    assert plan(f"{path} --micro-batch 2")["batch_sizes"] == [60, 20]
    assert plan(f"{path} --speeds 4x1")["ddp"]["step_s"] == pytest.approx(0.01 + 20 * 0.003 + 1.5 * 0.016)
    path.write_text("{}")
    assert "hpcps probe" in refused(str(path))


def test_a_run_with_equal_batches_shows_what_balancing_gains(plan, tmp_path):
    folder = save(made_run([300, 100], balanced=False, global_batch=200), tmp_path / "run")
    path = folder / "events-r001.jsonl"
    first, _, rest = path.read_text().partition("\n")
    path.write_text(json.dumps({**json.loads(first), "t_s": 0.1}) + "\n" + rest)  # the first worker starts last
    found = plan(str(folder))
    assert found["batch_sizes"] == [150, 50]
    assert (found["ddp"]["step_s"], step_s(found)) == pytest.approx((1.0, 0.5))


@pytest.mark.parametrize(("stall_s", "mode"), [(0.5, "sync"), (2.0, "hybrid")])
def test_stalls_of_a_run_make_groups_pay_if_they_outweigh_the_extra_steps(plan, tmp_path, stall_s, mode):
    run = made_run([100] * 3, global_batch=150, num_steps=82)
    run.steps.compute_s[run.steps.step % 10 == 2 + run.steps.rank] += stall_s
    found = plan(str(save(run, tmp_path / "run")))
    assert step_s(found) == pytest.approx(0.5 + 0.3 * stall_s) and found["recommended"] == mode
    assert step_s(found, "async") == pytest.approx(0.5 + 0.1 * stall_s, rel=0.02)


def test_the_forecast_of_a_recorded_run_is_its_step_time(plan, tmp_path):
    folder = recorded("balanced", tmp_path)
    steps = read_run(folder).steps
    assert step_s(plan(str(folder))) == pytest.approx(np.median(steps.step_s[steps.step > 30]), rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("value", ["", "fast", "-1", "nan", "inf", "1e400", "0x1", "3::1", "999999999x1"])
def test_bad_input_names_the_flag_and_an_example_that_works(refused, plan, flag, value):
    words = f"{FAST} --model-size 1GB"
    assert refused(f"{words} {flag}={value}").endswith(f"; write {flag} {FLAGS[flag].example}\n")
    assert step_s(plan(f"{words} {flag} {FLAGS[flag].example}")) > 0


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "; write --speeds 3:2:1:1 --sample-time 15ms --global-batch 256 --model-size 500MB"),
        (f"{FAST} --model-size 350M", "a size in bytes with a unit"),
        (f"{FAST} --last-tensor 6MB", "at most the model's 4.8 MiB"),
        (JOB, "--links: it is missing"),
        (f"{JOB} --links 25", "--links: got '25'"),
        (f"{JOB} --links 1Gb/s:2Gb/s", "one for each of 4 hosts"),
        (f"{FAST} --sample-time 15", "with a unit"),
        (f"{FAST} --global-batch 3", "a sample for each of 4 workers"),
        (f"{FAST} --workers-per-host 3:2", "got 5 workers in all"),
        (f"{JOB} --workers-per-host 4 --server-links 1Gb/s", "--links: it is missing"),
        ("nowhere", "it does not exist"),
    ],
)
def test_what_is_missing_or_inconsistent_is_refused(refused, words, said):
    assert said in refused(words)


def test_a_run_without_enough_steps_is_refused(refused, tmp_path):
    assert "run longer, or use hpcps probe" in refused(str(save(made_run([1, 1], num_steps=2), tmp_path / "run")))
