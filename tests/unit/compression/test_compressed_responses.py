"""Pull responses as compressed deltas: both ends agree in any arrival order, and master weights stay exact."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from faults import Faults
from msgspec.structs import replace
from pushes import push_header
from random_rebalance import WHERE, RandomRebalance
from ranks import run_ranks
from scripted_groups import cycle, follow

import hpcps.torch as ht
from hpcps.comm.channel import PullResponse
from hpcps.core.codecs import Codec
from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, RoutingConfig, RunConfig, StalenessConfig
from hpcps.protocol.messages import FULL, Kind, ResponseHeader, read_head
from hpcps.runtime.job import Job
from hpcps.server.delta_responses import ResponseStreams
from hpcps.worker.pull_responses import PullResponses
from hpcps.worker.state_machine import WorkerProtocol

NUMEL, BATCH, NUM_STEPS, RATE = 1024, 8, 60, 0.7
PUSH = push_header(codec=Codec.INT8, num_groups=1)
MASTERS = np.random.default_rng(0).standard_normal((200, NUMEL), np.float32).cumsum(0, np.float32)
"""By version."""


def server_of(codec: Codec = Codec.INT8, memory: int = 0) -> ResponseStreams:
    streams = ResponseStreams(lambda: memory)
    streams.note_push(replace(PUSH, codec=codec))
    return streams


def respond(streams: ResponseStreams, version: int, *, clock: int = 0) -> tuple[bytes, np.ndarray]:
    """With a clock: to a refused push, of a version that was sent before."""
    body = streams.encode(0, 1, MASTERS[version], version=version, is_new=not clock)
    header = ResponseHeader(
        kind=Kind.GRADIENT,
        key=0,
        clock=clock or version,
        version=version,
        codec=body.codec,
        base_version=body.base_version,
    )
    return header.pack(), body.data.view(np.uint8)


def held_after(sent: Any, *, takes_each: bool = True) -> np.ndarray:
    responses, out, released = PullResponses(WorkerProtocol(1, num_keys=1), num_keys=1), np.zeros(NUMEL, np.float32), []
    for head, body in sent:
        responses.add(PullResponse(0, head, body, lambda: released.append(1)))
        if takes_each:
            responses.take_newest(0, out, kind=Kind.GRADIENT, clock=0)
    assert responses.take_newest(
        0, out, kind=Kind.GRADIENT, clock=max(read_head(h, ResponseHeader).clock for h, _ in sent)
    )
    assert len(released) == len(sent)
    return out


@pytest.mark.parametrize(
    ("codec", "frac"),
    [(Codec.INT8, 0.251), (Codec.TOPK, 0.251), (Codec.ONEBIT, 0.251), (Codec.FP16, 0.5), (Codec.NONE, 1)],
)
def test_the_error_stays_that_of_one_response(codec: Codec, frac: float) -> None:
    streams = server_of(codec)
    sent = [respond(streams, version) for version in range(1, 200)]
    assert [body.size / (4 * NUMEL) for _, body in sent] == pytest.approx([1] + [frac] * 198, abs=1e-3)
    assert np.abs(held_after(sent) - MASTERS[199]).max() <= (frac < 1) * 2**-5


@pytest.mark.slow
@pytest.mark.parametrize("takes_each", [False, True])
def test_any_order_of_arrival_gives_the_same_values_also_across_a_migration(takes_each: bool) -> None:
    first, second = server_of(), server_of()
    sent = [
        respond(first, 1),
        respond(first, 2),
        respond(first, 4),
        respond(second, 4, clock=5),
        respond(second, 6),
        respond(second, 7),
    ]
    expected = held_after(sent[3:])
    for order in itertools.permutations(sent):
        assert np.array_equal(held_after(order, takes_each=takes_each), expected)


def test_a_delta_that_overtook_its_base_is_not_delivered_yet() -> None:
    streams, responses, out = (
        server_of(),
        PullResponses(WorkerProtocol(1, num_keys=1), num_keys=1),
        np.zeros(NUMEL, np.float32),
    )
    respond(streams, 1)
    responses.add(PullResponse(0, *respond(streams, 2)))
    assert not responses.take_newest(0, out, kind=Kind.GRADIENT, clock=2)
    assert not responses.take(0, out, clock=2)
    assert not out.any()


@pytest.mark.parametrize("change", [{}, {"generation": 1}, {"codec": Codec.NONE}])
def test_full_values_follow_any_break_in_a_stream(change: dict[str, Any]) -> None:
    streams = server_of()
    sent = [respond(streams, 1), respond(streams, 2)]
    if change:
        streams.note_push(replace(PUSH, **change))
    else:  # a pull or an upload
        streams.reset(0)
    assert np.array_equal(held_after([*sent, respond(streams, 3)]), MASTERS[3])


def test_values_that_are_not_finite_and_a_server_without_memory_send_full_values() -> None:
    streams = server_of()
    respond(streams, 1)
    assert streams.encode(0, 1, np.full(NUMEL, np.inf, np.float32), version=2, is_new=True).base_version == FULL
    assert np.array_equal(held_after([respond(streams, 3)]), MASTERS[3])
    small = server_of(memory=4 * NUMEL)
    assert [respond(small, version)[1].size for version in (1, 2)] == [4 * NUMEL] * 2


# --- whole jobs --------------------------------------------------------------------------------------------

DATA = torch.randn(NUM_STEPS * BATCH, NUMEL, generator=torch.Generator().manual_seed(0))


def train(job: Job) -> tuple[torch.Tensor, torch.Tensor, np.ndarray]:
    """A gradient that does not depend on the parameters. Returns them in each step and at the end, and the residual."""
    model = torch.nn.ParameterList([torch.zeros(NUMEL)])
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, job)
    loader, seen = ht.DistributedLoader(DATA, BATCH, job), []
    for _ in job.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            (batch @ model[0]).mean().backward()
            optimizer.step()
            seen.append(model[0].detach().clone())
    client = job.loop.client
    return (
        torch.stack(seen),
        model[0].detach(),
        np.concatenate([client.compression.take_residual(s) for s in client.route.shards]),
    )


def config_of(setting: str, **settings: Any) -> RunConfig:
    compression = CompressionConfig(rules=("*=int8",), responses=setting)
    return RunConfig(compression=compression, comm=CommConfig(shard_bytes=2048), optimizer_on="servers", **settings)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 1])
@pytest.mark.parametrize("moves", [False, True])
def test_master_weights_are_those_of_full_responses(overlap: int, moves: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WHERE, RandomRebalance)
    settings = {"overlap": overlap, "routing": RoutingConfig(migrate=moves, interval_steps=5)}
    options = {
        "num_workers": 3,
        "num_servers": 2,
        "faults": Faults(seed=1, delay_s=0.001, drop_frac=0.2, repeat_frac=0.2),
    }
    full, got = (run_ranks(train, config=config_of(setting, **settings), **options) for setting in ("off", "on"))
    for seen, final, _ in got.results:
        assert torch.equal(final, full.results[0][1])
        assert torch.equal(seen, got.results[0][0]), "members compute on the same values"
        assert 0 < (seen - full.results[0][0]).abs().max() < 0.02
    pulled = [sum(step["pull_bytes"] for step in outcome.of_event("step")) for outcome in (got, full)]
    assert pulled[0] / pulled[1] < (1.0 if moves else 0.28)
    assert any(stats.num_moves for stats in got.stats) == moves


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["async", "hybrid"])
def test_several_groups_end_with_the_master_weights(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WHERE, RandomRebalance)
    follow(monkeypatch, cycle([[[1, 2], [3, 4]], [[1], [2, 3, 4]], [[1, 2, 3, 4]]]), every=6)
    settings = {"routing": RoutingConfig(interval_steps=7), "staleness": StalenessConfig(decay="none", ssp=4)}
    config = config_of("on", sync_mode=mode, heterogeneous=mode == "hybrid", **settings)
    faults = Faults(seed=2, delay_s=0.002, drop_frac=0.2)
    outcome = run_ranks(train, num_workers=4, num_servers=2, config=config, faults=faults)
    assert mode == "async" or len(outcome.of_event("grouping")) > 2
    residual = torch.from_numpy(sum(each for *_, each in outcome.results))
    for seen, final, _ in outcome.results:
        assert torch.equal(final, outcome.results[0][1])
        assert (seen[-1] - final).abs().mean() < 0.4 * final.abs().mean(), "the model follows the servers"
    assert (outcome.results[0][1] / RATE - residual + DATA.sum(0) / BATCH).abs().mean() < (
        1e-4 if mode == "async" else 0.02
    )


@pytest.mark.slow
def test_a_resumed_run_starts_from_the_master_weights(tmp_path: Path) -> None:
    config = config_of("on", checkpoint=CheckpointConfig(dir=str(tmp_path), every="20", keep=9))
    whole = run_ranks(train, num_workers=2, config=config).results
    for path in sorted(tmp_path.glob("step-*"))[1:]:
        path.rename(path.with_name(f"later-{path.name}"))
    seen, final, _ = run_ranks(train, num_workers=2, config=config).results[0]
    assert len(seen) < NUM_STEPS
    assert torch.equal(final, whole[0][1])
