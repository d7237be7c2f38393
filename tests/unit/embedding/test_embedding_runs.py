"""Server-side embedding tables train like torch's sparse ones do in one process on the pooled batch."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any

import pytest
import torch
from clocks import simulate_time
from embedding_scripts import BATCH, CLOSE, DIM, IDS, NUM_ROWS, TARGETS, WEIGHTS, Make, Net, optimizer_of
from faults import Faults
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import CompressionConfig, PartitionConfig, RunConfig
from hpcps.embedding.modules import ServerTable
from hpcps.embedding.rounds import PushRounds
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job
from hpcps.worker.control_client import ControlClient


def plain(table: nn.Module, kind: str, batches: list[torch.Tensor], *, weighs: bool) -> list[torch.Tensor]:
    """The same batches in one process of plain PyTorch; the table's rows, then all else."""
    model = Net(table, weighs=weighs)
    optimizer = optimizer_of(kind, model)
    for batch in batches:
        optimizer.zero_grad()
        (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
        optimizer.step()
    return [param.detach() for param in model.parameters()]


def train(
    job: Job, table: ServerTable, kind: str, *, weighs: bool, ahead: bool = False
) -> tuple[list[torch.Tensor], list[Any]]:
    """First rows, then what `plain` gives; and the samples of each batch that this worker had."""
    model = Net(table, weighs=weighs)
    optimizer = ht.DistributedOptimizer(optimizer_of(kind, model), model, job)
    first = table.rows(torch.arange(NUM_ROWS))
    rows = {"rows": lambda batch: {table: IDS[batch[0]]}} if ahead else {}
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(len(IDS))), BATCH, job, **rows)
    seen = []
    for _ in job.epochs(2):
        for (batch,) in loader:
            optimizer.zero_grad()
            (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
            optimizer.step()
            seen.append(batch)
    rows = table.rows(torch.arange(NUM_ROWS))
    return [first, rows, *(param.detach() for name, param in model.named_parameters() if name != "table.weight")], seen


KINDS: dict[str, tuple[Make, Make, bool]] = {
    "embedding": (
        lambda **options: ht.ServerEmbedding(NUM_ROWS, DIM, **options),
        lambda rows: nn.Embedding.from_pretrained(rows, freeze=False, sparse=True),
        False,
    ),
    **{
        mode: (
            lambda mode=mode, **options: ht.ServerEmbeddingBag(NUM_ROWS, DIM, mode=mode, **options),
            lambda rows, mode=mode: nn.EmbeddingBag.from_pretrained(
                rows, freeze=False, sparse=mode != "max", mode=mode
            ),
            False,
        )
        for mode in ("sum", "mean", "max")
    },
    "weighted": (
        lambda **options: ht.ServerEmbeddingBag(NUM_ROWS, DIM, mode="sum", **options),
        lambda rows: nn.EmbeddingBag.from_pretrained(rows, freeze=False, sparse=True, mode="sum"),
        True,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("kind", ["SGD", "Adagrad"])
@pytest.mark.parametrize(
    ("num_workers", "num_servers", "ahead"), [(1, 1, False), (3, 2, False), (3, 2, True), (3, 3, True)]
)
@pytest.mark.parametrize("optimizer_on", ["workers", "servers"])
def test_tables_train_like_sparse_torch_embeddings(
    name: str, kind: str, num_workers: int, num_servers: int, ahead: bool, optimizer_on: str
) -> None:
    ours, theirs, weighs = KINDS[name]
    uneven = {"heterogeneous": True, "partition": PartitionConfig(caps=(2, 0, 0))} if num_workers > 1 else {}
    results = run_ranks(
        lambda job: train(job, ours(seed=5), kind, weighs=weighs, ahead=ahead),
        num_workers=num_workers,
        num_servers=num_servers,
        config=RunConfig(optimizer_on=optimizer_on, **uneven),
    ).results
    batches = [torch.cat(parts) for parts in zip(*(seen for _, seen in results), strict=True)]
    (first, *got), _ = results[0]
    expected = plain(theirs(first), kind, batches, weighs=weighs)
    torch.testing.assert_close(got, expected, **CLOSE)
    assert all(torch.equal(mine, other) for values, _ in results for mine, other in zip(got, values[1:], strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["plain", "one does not announce", "accumulates", "drops", "announces late"])
def test_prefetching_over_slow_links_changes_no_row(monkeypatch: pytest.MonkeyPatch, habit: str) -> None:
    """The last batch has no sample for one of them."""
    data = torch.randint(400, (86, 7), generator=torch.Generator().manual_seed(1)) << 8

    def worker(job: Job) -> torch.Tensor:
        table = ht.ServerEmbedding(400 << 8, 16, seed=3)
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters(), lr=0.1, lr_decay=0.5), table, job)
        is_silent = habit in ("one does not announce", "announces late") and job.is_first
        loader = ht.DistributedLoader(data, BATCH, job, rows=None if is_silent else lambda ids: {table: ids})
        for _ in job.epochs(2):
            for index, ids in enumerate(loader):
                table(ids).sum(1).square().mean().backward()
                client = job.loop.stepper.hooks[0]._rows
                is_late = habit == "announces late" and is_silent
                if is_late:
                    request = client.request({0: data.unique().numpy()}, early=True)
                if habit == "accumulates" and index == 2:
                    continue
                if habit != "drops" or index != 2:
                    optimizer.step()
                if is_late:
                    assert torch.equal(torch.from_numpy(client.wait(request)[0]), table.rows(data.unique()))
                optimizer.zero_grad()
        return table.rows(data)

    with monkeypatch.context() as patches:
        patches.setattr("hpcps.embedding.client.RowClient.gains_by_prefetch", False)
        expected = run_ranks(worker, num_workers=3, num_servers=2).results[0]
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", 1e3)
    num_rounds = set()
    split = PushRounds.split
    monkeypatch.setattr(PushRounds, "split", lambda *args: num_rounds.add(len(rounds := split(*args))) or rounds)
    found = run_ranks(worker, num_workers=3, num_servers=2, faults=Faults(seed=1, delay_s=0.002)).results[0]
    assert torch.equal(found, expected)
    assert num_rounds == {0, 5}


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "error"), [("fp16", 0.002), ("bf16", 0.02), ("int8", 0.02)])
def test_rows_are_encoded_as_a_rule_says(codec: str, error: float) -> None:
    """They train as well with fewer digits, and a read returns the servers' values."""

    def worker(job: Job) -> list[torch.Tensor]:
        got, _ = train(job, ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), "SGD", weighs=False)
        return got

    config = RunConfig(compression=CompressionConfig(rules=(f"table.weight={codec}",)))
    coarse, whole = (run_ranks(worker, num_workers=2, config=each).results[0] for each in (config, RunConfig()))
    assert torch.equal(coarse[0], whole[0])
    for mine, other in zip(coarse[1:], whole[1:], strict=True):
        assert 0 < (mine - other).abs().max() < error


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["async", "hybrid"])
def test_groups_train_on_one_table(mode: str) -> None:
    """Nobody waits for rows of other groups, and the loss falls; at the end all see the same rows."""

    def worker(job: Job) -> tuple[list[float], torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        optimizer = ht.DistributedOptimizer(optimizer_of("Adagrad", model), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(len(IDS))), BATCH, job)

        def error() -> float:
            with torch.no_grad():
                return float((model(IDS, WEIGHTS) - TARGETS).square().mean())

        errors = [error()]
        for _ in job.epochs(20):
            for (batch,) in loader:
                optimizer.zero_grad()
                (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
                optimizer.step()
        job.barrier()
        return [*errors, error()], model.table.rows(torch.arange(NUM_ROWS))

    results = run_ranks(worker, num_workers=3, num_servers=2, config=RunConfig(sync_mode=mode)).results
    for (before, after), rows in results:
        assert after < before / 2
        assert torch.equal(rows, results[0][1])


def test_batches_that_are_accumulated_count_together() -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        first = model.table.rows(torch.arange(NUM_ROWS))
        own = torch.arange(job.worker_index, 12, job.num_workers)
        with optimizer.no_sync():
            (model(IDS[own], WEIGHTS[own]) - TARGETS[own]).square().mean().backward()
        own = own + 12
        (model(IDS[own], WEIGHTS[own]) - TARGETS[own]).square().mean().backward()
        optimizer.step()
        return [first, model.table.rows(torch.arange(NUM_ROWS))]

    first, got = run_ranks(worker, num_workers=2, num_servers=1).results[0]
    model = Net(nn.Embedding.from_pretrained(first, freeze=False, sparse=True))
    optimizer = optimizer_of("SGD", model)
    for batch in (torch.arange(12), torch.arange(12, 24)):
        (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
    optimizer.step()
    torch.testing.assert_close(got, model.table.weight.detach(), **CLOSE)


def test_a_padded_row_stays_as_it_is() -> None:
    def worker(job: Job) -> None:
        for table in (ht.ServerEmbedding(9, 3, padding_idx=4), ht.ServerEmbeddingBag(9, 3, padding_idx=-5, mode="sum")):
            first = table.rows
            model = nn.Sequential(table)
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
            before = first(torch.arange(9))
            found = model(torch.tensor([[4, 1], [4, 4]]))
            if isinstance(table, ht.ServerEmbeddingBag):
                assert torch.equal(found[0], before[1])
                assert torch.equal(found[1], torch.zeros(3))
            found.sum().backward()
            optimizer.step()
            assert (table.rows(torch.arange(9)) != before).any(1).nonzero().tolist() == [[1]]
            return

    ht.run(worker)


@pytest.mark.slow
def test_admission_and_eviction_are_the_same_on_any_servers() -> None:
    """Also where the loader asks for them ahead."""

    def run(num_servers: int, *, ahead: bool) -> list[torch.Tensor]:
        def worker(job: Job) -> list[torch.Tensor]:
            table = ht.ServerEmbedding(None, DIM, seed=5, admit_after=3, expire_after=2)
            return train(job, table, "Adagrad", weighs=False, ahead=ahead)[0]

        return run_ranks(worker, num_workers=2, num_servers=num_servers).results[0]

    first, *rows = run(1, ahead=False)
    assert 0 < (rows[0] != first).any(1).sum() <= NUM_ROWS
    for num_servers, ahead in ((3, False), (2, True)):
        torch.testing.assert_close(run(num_servers, ahead=ahead), [first, *rows], rtol=0, atol=0)


def test_invalid_admission_and_eviction_settings_are_refused() -> None:
    with pytest.raises(ConfigError, match="^cannot create a table with admit_after=0 and expire_after=0; need"):
        ht.ServerEmbedding(9, 3, admit_after=0)
    with pytest.raises(ConfigError, match="^cannot initialize a table with expire_after from a matrix: evicted rows"):
        ht.ServerEmbedding.from_pretrained(torch.zeros(9, 3), expire_after=5)


def test_any_id_has_its_own_row() -> None:
    """Such as hashes of words: the largest, and some that are alike in most of their bits."""
    words = torch.cat([torch.tensor([0, 2**63 - 1]), (torch.arange(NUM_ROWS - 2) << 56) + 9])

    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(None, DIM))
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        first = model.table.rows(words)
        for batch in torch.arange(48).split(12):
            optimizer.zero_grad()
            own = batch[job.worker_index :: job.num_workers]
            (model(words[IDS[own]], WEIGHTS[own]) - TARGETS[own]).square().mean().backward()
            optimizer.step()
        return [first, model.table.rows(words), *(param.detach() for param in model.dense.parameters())]

    first, *got = run_ranks(worker, num_workers=2, num_servers=2).results[0]
    batches = list(torch.arange(48).split(12))
    expected = plain(nn.Embedding.from_pretrained(first, freeze=False, sparse=True), "SGD", batches, weighs=False)
    torch.testing.assert_close(got, expected, **CLOSE)


@pytest.mark.parametrize(
    ("ids", "message"),
    [
        ([[3, 1], [2, 9]], r"^cannot look up id 9 at \[1, 1\]: table '0' has 9 rows; correct the data"),
        ([[-1, 9]], r"^cannot look up id -1 at \[0, 0\]: table '0' has 9 rows"),
    ],
)
def test_an_id_out_of_range_is_named(ids: list[list[int]], message: str) -> None:
    def worker(job: Job) -> None:
        model = nn.Sequential(ht.ServerEmbedding(9, 3))
        with pytest.raises(ConfigError, match="^cannot use a table that belongs to no job"):
            model(torch.tensor([1]))
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        with pytest.raises(DataError, match=message):
            model(torch.tensor(ids))

    ht.run(worker)


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (
            lambda params: torch.optim.Adam(params),
            "with Adam, which updates rows that a batch does not touch",
        ),
        (lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9), r"with momentum=0\.9, which updates"),
    ],
    ids=["Adam", "momentum"],
)
def test_options_that_would_update_other_rows_are_refused(
    optimizer: Callable[[Any], torch.optim.Optimizer], message: str
) -> None:
    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbedding(9, DIM))
        with pytest.raises(ConfigError, match=f"^cannot train table 'table'.*{message}"):
            ht.DistributedOptimizer(optimizer(model.parameters()), model, job)

    ht.run(worker)


@pytest.mark.parametrize("frozen", [False, True])
def test_a_table_begins_with_given_rows(frozen: bool) -> None:
    given = torch.randn(NUM_ROWS, DIM)

    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbeddingBag.from_pretrained(given, freeze=frozen, mode="sum"))
        optimizer = ht.DistributedOptimizer(optimizer_of("Adagrad", model), model, job, loss="mean")
        assert torch.equal(model.table.rows(torch.arange(NUM_ROWS)), given)
        model(IDS[:4], WEIGHTS[:4]).sum().backward()
        optimizer.step()
        assert torch.equal(model.table.rows(torch.arange(NUM_ROWS)), given) == frozen

    run_ranks(worker, num_workers=2, num_servers=2)


def test_waiting_for_rows_is_not_compute_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the fast workers would seem as slow as those that they wait for, and get as little."""
    wait, clock = ControlClient.wait, simulate_time(monkeypatch)

    def wait_long(self: ControlClient, what: str, *args: Any, **options: Any) -> None:
        if what == "rows of embedding tables":
            clock.sleep(100.0)
        wait(self, what, *args, **options)

    monkeypatch.setattr(ControlClient, "wait", wait_long)

    def worker(job: Job) -> None:
        table = ht.ServerEmbeddingBag(NUM_ROWS, DIM)
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", table), table, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(len(IDS))), BATCH, job)
        for _ in job.epochs(1):
            for (batch,) in loader:
                clock.sleep(0.2 * job.worker_index)
                table(IDS[batch]).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()

    events = run_ranks(worker, num_workers=2).worker_events
    fast, slow = ([fields for name, fields in each if name == "step"] for each in events)
    assert all(0 < fields["num_rows"] <= 7 * BATCH / 2 for fields in fast + slow)
    own, other = (statistics.median(fields["compute_s"] for fields in each) for each in (fast, slow))
    assert own < other / 2
    assert all(fields["rows_wait_s"] >= 100.0 for fields in fast)


def test_options_that_servers_do_not_support_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"^cannot create a table with max_norm=1.0: it is unsupported; remove it"):
        ht.ServerEmbeddingBag(9, 2, max_norm=1.0)
    ht.ServerEmbedding(9, 2, max_norm=None, scale_grad_by_freq=False)
