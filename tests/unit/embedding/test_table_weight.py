"""Changes to a table's weight or state dict behave as in plain PyTorch, or are refused."""

from __future__ import annotations

import copy
import pickle
import textwrap
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig, TablesConfig
from hpcps.embedding import contents, state
from hpcps.errors import ConfigError, HpcpsError
from hpcps.runtime.job import Job

NUM_ROWS, DIM = 40, 5
FIRST = torch.randn(NUM_ROWS, DIM, generator=torch.Generator().manual_seed(0))
BATCHES = torch.randint(NUM_ROWS, (6, 12), generator=torch.Generator().manual_seed(1))


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    reported: list[str] = []
    for module in (contents, state):
        monkeypatch.setattr(module.logger, "warning", lambda text, *values: reported.append(text % values))
    return reported


def model_of(table: nn.Module) -> nn.ModuleDict:
    return nn.ModuleDict({"table": table})


def optimizer_of(model: nn.Module, job: Job | None) -> torch.optim.Optimizer:
    optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1, initial_accumulator_value=0.01)
    return ht.DistributedOptimizer(optimizer, model, job) if job else optimizer


def train(model: nn.Module, optimizer: torch.optim.Optimizer, job: Job | None) -> None:
    for batch in BATCHES:
        optimizer.zero_grad()
        model.table(batch[job.worker_index :: job.num_workers] if job else batch).square().mean().backward()
        optimizer.step()


GIVES: dict[str, Callable[[Any], object]] = {
    "data": lambda model: setattr(model.table.weight, "data", FIRST.clone()),
    "parameter": lambda model: setattr(model.table, "weight", nn.Parameter(FIRST.clone())),
    "state": lambda model: model.load_state_dict({"table.weight": FIRST}),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", GIVES)
def test_a_script_sets_saves_and_restores_rows(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, way: str) -> None:
    monkeypatch.setattr("hpcps.checkpoint.keyed_rows.CHUNK_ROWS", 16)

    def script(job: Job | None) -> list[dict[str, torch.Tensor]]:
        model = model_of((ht.ServerEmbedding if job else nn.Embedding)(NUM_ROWS, DIM))
        GIVES[way](model)
        optimizer = optimizer_of(model.to("cpu"), job)
        train(model, optimizer, job)
        if not job or job.is_first:
            torch.save(model.state_dict(), tmp_path / "best")
        train(model, optimizer, job)
        model.load_state_dict(best := torch.load(tmp_path / "best", weights_only=True))
        train(model, optimizer, job)
        return [best, model.state_dict()]

    for got in run_ranks(script, num_workers=2, num_servers=2).results:
        torch.testing.assert_close(got, script(None), rtol=1e-6, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_rows_are_loaded_between_epochs(mode: str) -> None:
    def worker(job: Job) -> None:
        model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
        optimizer = optimizer_of(model, job)
        loader = ht.DistributedLoader(BATCHES.view(-1), 12, job, rows=lambda ids: {model.table: ids})
        for _ in job.epochs(2):
            for ids in loader:
                optimizer.zero_grad()
                model.table(ids).square().mean().backward()
                optimizer.step()
            model.load_state_dict({"table.weight": FIRST})
        assert torch.equal(model.table(torch.arange(NUM_ROWS)), FIRST)

    run_ranks(worker, num_workers=3, num_servers=2, config=RunConfig(sync_mode=mode))


@pytest.mark.parametrize("then", [Job.barrier, Job.finish, Job.close])
def test_the_first_worker_loads_rows_while_the_others_wait(then: Callable[[Job], None]) -> None:
    def worker(job: Job) -> dict[str, torch.Tensor]:
        model = nn.ModuleDict({name: ht.ServerEmbedding(NUM_ROWS, DIM) for name in ("table", "other")})
        train(model, optimizer_of(model, job), job)
        if job.is_first:
            model.load_state_dict(best)
        then(job)
        return dict(model.state_dict())

    best = {"table.weight": FIRST, "other.weight": -FIRST}
    torch.testing.assert_close(run_ranks(worker, num_workers=3, num_servers=2).results, [best] * 3, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("index", "then", "message"),
    [
        (0, lambda job: job.sum(1), "loads the rows of a table"),
        (1, Job.close, "cannot load table 'table' at rank 2: the first worker does not"),
    ],
)
def test_other_loads_of_one_worker_are_refused(index: int, then: Callable[[Job], object], message: str) -> None:
    def worker(job: Job) -> None:
        model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
        optimizer_of(model, job)
        if job.worker_index == index:
            model.load_state_dict({"table.weight": FIRST})
        then(job)

    with pytest.raises(HpcpsError, match=message):
        run_ranks(worker, num_workers=2)


@pytest.mark.parametrize(
    ("habit", "message"),
    [
        (lambda model: nn.init.normal_(model.table.weight, mean=0.1), "set them with std="),
        (lambda model: nn.init.uniform_(model.table.weight.data), "set them with std="),
        (lambda model: setattr(model.table.weight, "data", torch.zeros_like(model.table.weight)), "in data"),
        (lambda model: setattr(model.table.weight, "data", torch.randn_like(model.table.weight)), "in randn_like"),
        (lambda model: (GIVES["data"](model), model.table.weight.register_hook(torch.neg)), "cannot call the hooks"),
        (lambda model: setattr(model.table.weight, "data", FIRST[1:]), r"got a matrix of \(39, 5\)"),
        (lambda model: model.load_state_dict({"table.weight": FIRST[1:]}), r"got a matrix of \(39, 5\)"),
        (lambda model: setattr(model.table, "weight", model.out.weight), "cannot share the weight"),
        (lambda model: setattr(model.out, "weight", model.table.weight), "cannot share the weight"),
    ],
)
def test_changes_that_would_have_no_effect_are_refused(habit: Callable[[Any], object], message: str) -> None:
    model = nn.ModuleDict({"table": ht.ServerEmbedding(NUM_ROWS, DIM), "out": nn.Linear(DIM, NUM_ROWS)})
    with ht.init() as job, pytest.raises(ConfigError, match=message):
        habit(model)
        optimizer_of(model, job)


def as_in_bert(module: nn.Module) -> None:
    if isinstance(module, nn.Embedding | nn.EmbeddingBag):
        module.weight.data.normal_(mean=0.0, std=0.02)
        module.weight.data[module.padding_idx].zero_()


def with_zero_padding(init: Callable[[Any], object], zero: Callable[[Any], object]) -> Callable[[nn.Module], None]:
    def initialize(module: nn.Module) -> None:
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            with torch.no_grad():
                init(module.weight)
                zero(module.weight)

    return initialize


INITS = [
    as_in_bert,
    with_zero_padding(nn.init.zeros_, id),
    with_zero_padding(nn.init.xavier_normal_, lambda weight: weight[3].fill_(0)),
    with_zero_padding(nn.init.kaiming_uniform_, lambda weight: nn.init.constant_(weight[3], 0)),
    with_zero_padding(lambda weight: nn.init.uniform_(weight, -0.1, 0.1), lambda weight: weight.data.__setitem__(3, 0)),
    with_zero_padding(lambda weight: weight.detach().normal_(0, 3), lambda weight: nn.init.zeros_(weight[3].data)),
]


@pytest.mark.parametrize("init", INITS)
@pytest.mark.parametrize(
    "make",
    [
        ht.ServerEmbedding,
        ht.ServerEmbeddingBag,
        lambda *args, **options: ht.convert_embeddings(nn.Embedding(*args, **options, device="meta"), 1, std=0.5),
    ],
)
def test_an_initializer_sets_the_scale_of_the_rows(make: Any, init: Callable[[nn.Module], None]) -> None:
    table = make(1000, DIM, padding_idx=3)
    model = nn.ModuleList([table, copy.deepcopy(table)]).apply(init)
    std = nn.Embedding(1000, DIM, padding_idx=3).apply(init).weight.std().item()
    with ht.init() as job:
        optimizer_of(model, job)
        first, second = model.state_dict().values()
        assert first.std() == pytest.approx(std, rel=0.1) and not first[3].any()
        assert torch.equal(first, second) == (std == 0)
        for late in (table, ht.convert_embeddings(nn.Embedding(NUM_ROWS, DIM, padding_idx=3), 1)):
            for change in (init, type(late).reset_parameters):
                with pytest.raises(ConfigError, match="An initializer must"):
                    change(late)


@pytest.mark.parametrize(
    ("init", "message"),
    [
        (nn.init.normal_, r"add weight.data\[padding_idx\].zero_\(\)"),
        (lambda weight: weight.data[3].fill_(1), "in fill_"),
        (lambda weight: weight.data[3].normal_(), "in normal_"),
        (lambda weight: weight.data[3].clone().zero_(), "in clone"),
        (lambda weight: weight.data[4].zero_(), "in __getitem__"),
        (lambda weight: weight.detach().clone().zero_(), "in zero_"),
        (lambda weight: weight.data.normal_().mul_(0.1), "in mul_"),
        (lambda weight: nn.init.trunc_normal_(weight, std=0.1), "An initializer must"),
    ],
)
def test_an_initializer_that_the_servers_cannot_follow_is_refused(init: Any, message: str) -> None:
    model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM, padding_idx=3))
    with ht.init() as job, pytest.raises(ConfigError, match=message):
        init(model.table.weight)
        optimizer_of(model, job)


def test_a_penalty_on_the_weight_is_refused() -> None:
    model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
    with pytest.raises(ConfigError, match="cannot use the weight of table 'table' in square"), ht.init() as job:
        optimizer_of(model, job)
        (model.table(BATCHES).mean() + model.table.weight.square().sum()).backward()


def test_only_a_large_state_logs_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    def worker(job: Job) -> None:
        model = nn.ModuleList(ht.ServerEmbedding.from_pretrained(FIRST[:size], False) for size in (NUM_ROWS - 1, None))
        optimizer_of(model, job)
        model.state_dict()
        assert lines == ["reading all 800 B of table '1' from the servers into TMPDIR"]

    lines = []
    monkeypatch.setattr(contents, "_LOGGED_READ_BYTES", 4 * (NUM_ROWS - 1) * DIM)
    monkeypatch.setattr(contents.logger, "info", lambda text, *values: lines.append(text % values))
    run_ranks(worker, num_workers=1)


def test_every_kind_of_table_has_a_complete_state(warnings: list[str]) -> None:
    def worker(job: Job) -> None:
        model = nn.ModuleList(ht.ServerEmbedding(size, DIM) for size in (NUM_ROWS, NUM_ROWS + 1, None))
        model.append(ht.ServerEmbedding(3, DIM, expire_after=9))
        optimizer = optimizer_of(model, job)
        for _ in range(2):
            optimizer.load_state_dict(optimizer.state_dict())
        assert [sorted(table.state_dict()) for table in model] == [
            ["weight"],
            ["ids", "rows", "seed", "std"],
            ["ids", "rows", "training_seed", "training_std"],
            ["ids", "rows", "seed", "std"],
        ]
        model.load_state_dict(copy.deepcopy(model).state_dict())

    run_ranks(worker, num_workers=1, config=RunConfig(tables=TablesConfig(state_dict_bytes=4 * NUM_ROWS * DIM)))
    assert not warnings


@pytest.mark.parametrize("optimizer_first", [False, True])
@pytest.mark.parametrize(
    ("kind", "num_rows", "optimizer_on"),
    [
        ("Adagrad", NUM_ROWS, "workers"),
        ("Adam", None, "servers"),
        pytest.param("Adam", NUM_ROWS, "workers", marks=pytest.mark.slow),
    ],
)
def test_a_script_resumes_from_its_own_file(
    tmp_path: Path, kind: str, num_rows: int | None, optimizer_on: str, optimizer_first: bool
) -> None:
    def worker(job: Job, *, saves: bool) -> list[torch.Tensor]:
        model = nn.ModuleDict({"table": ht.ServerEmbedding(num_rows, DIM), "unused": nn.Linear(1, 1)})
        inner = getattr(torch.optim, kind)([{"params": model.parameters(), "lazy_rows": True}], lr=0.1)
        optimizer = ht.DistributedOptimizer(inner, model, job)
        parts = [optimizer, model] if optimizer_first else [model, optimizer]
        found = []
        if saves:
            train(model, optimizer, job)
            if job.is_first:
                torch.save([each.state_dict() for each in parts], tmp_path / "saved")
            train(model, optimizer, job)
            found.append(model.table.rows(BATCHES))
            model.table(torch.arange(NUM_ROWS)).mean().backward()  # rows that the file lacks
            optimizer.step()
        for part, saved in zip(parts, torch.load(tmp_path / "saved", weights_only=True), strict=True):
            part.load_state_dict(saved)
        if not saves:
            optimizer_of(nn.Linear(1, 1), job)  # it resets the servers
        train(model, optimizer, job)
        return [*found, model.table.rows(BATCHES)]

    config = RunConfig(optimizer_on=optimizer_on)
    whole, rewound = run_ranks(partial(worker, saves=True), num_workers=2, num_servers=2, config=config).results[1]
    (resumed,) = run_ranks(partial(worker, saves=False), num_workers=2, config=config).results[1]
    torch.testing.assert_close([rewound, resumed], [whole, whole], rtol=0, atol=0)


def test_optimizer_state_that_the_servers_would_miss_is_refused() -> None:
    model, other = (model_of(ht.ServerEmbedding(NUM_ROWS, DIM)) for _ in range(2))
    with ht.init() as job:
        train(model, optimizer := optimizer_of(model, job), job)
        saved = optimizer.state_dict()
    with pytest.raises(ConfigError, match=r"call optimizer.state_dict\(\) inside"):
        optimizer.state_dict()
    (inner := optimizer_of(other, None)).load_state_dict(saved)
    with ht.init() as job, pytest.raises(ConfigError, match="call load_state_dict on the DistributedOptimizer"):
        ht.DistributedOptimizer(inner, other, job)


def test_a_checkpoint_with_a_kept_copy_resumes_silently(tmp_path: Path, warnings: list[str]) -> None:
    def worker(job: Job) -> tuple[bool, torch.Tensor]:
        model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM, seed=1))
        optimizer = optimizer_of(model, job)
        is_resumed = job.checkpoint(average=copy.deepcopy(model))
        warnings.clear()
        for _ in () if is_resumed else job.epochs(1):
            train(model, optimizer, job)
        return is_resumed, model.state_dict()["table.weight"]

    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path)))
    first, second = (run_ranks(worker, num_workers=2, config=config).results[0] for _ in range(2))
    assert (first[0], second[0], warnings) == (False, True, [])
    assert torch.equal(first[1], second[1])


@pytest.mark.parametrize("way", GIVES)
def test_a_model_with_its_rows_predicts_without_a_job(way: str) -> None:
    ours, plain = (model_of(kind(NUM_ROWS, DIM, padding_idx=5)) for kind in (ht.ServerEmbeddingBag, nn.EmbeddingBag))
    for model in (ours, plain):
        GIVES[way](model)
    torch.testing.assert_close(ours.table(BATCHES), plain.table(BATCHES))
    for model in (ours, model_of(ht.ServerEmbedding(NUM_ROWS, DIM))):
        with pytest.raises(ConfigError, match="belongs to no job"):
            model.table(BATCHES).sum().backward()


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_is_refused_where_its_original_is(clone: Callable[[Any], Any]) -> None:
    model = model_of(ht.ServerEmbedding.from_pretrained(FIRST, freeze=False))
    ht.run(lambda job: optimizer_of(clone(model), job))
    with pytest.raises(ConfigError, match="in mul_"):
        clone(model).table.weight.data.mul_(0.1)


def test_a_second_job_continues_with_the_rows_of_the_first() -> None:
    def script(job: Job | None, model: nn.Module) -> dict[str, torch.Tensor]:
        train(model, optimizer := optimizer_of(model, job), job)
        optimizer.load_state_dict(optimizer.state_dict())
        return model.state_dict()

    ours, plain = (model_of(kind(NUM_ROWS, DIM)) for kind in (ht.ServerEmbedding, nn.Embedding))
    plain.load_state_dict(ht.run(lambda job: script(job, ours)))
    expected = script(None, plain)
    torch.testing.assert_close(ht.run(lambda job: script(job, ours)), expected)


def test_changes_that_are_too_late_are_refused() -> None:
    ours, plain = (model_of(kind(NUM_ROWS, DIM)) for kind in (ht.ServerEmbedding, nn.Embedding))
    train(plain, optimizer := optimizer_of(plain, None), None)
    with ht.init() as job:
        with pytest.raises(ConfigError, match="cannot load optimizer state for table"):
            optimizer_of(ours, job).load_state_dict(optimizer.state_dict())
        GIVES["parameter"](ours)
        for use in (ours.state_dict, lambda: ours.table(BATCHES)):
            with pytest.raises(ConfigError, match="already joined a job"):
                use()


def test_rows_that_are_loaded_between_two_optimizers_stay() -> None:
    def worker(job: Job) -> None:
        model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
        optimizer_of(model, job)
        model.load_state_dict({"table.weight": (given := FIRST.clone())})
        given.zero_()
        optimizer_of(nn.Linear(1, 1), job)
        assert torch.equal(model.state_dict()["table.weight"], FIRST)

    run_ranks(worker, num_workers=2)


def test_a_table_is_initialized_from_a_copy_of_a_matrix() -> None:
    model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
    model.table.initialize_from(given := FIRST.clone())
    given.zero_()
    with ht.init() as job:
        optimizer_of(model, job)
        assert torch.equal(model.table.rows(torch.arange(NUM_ROWS)), FIRST)


@pytest.mark.parametrize("kind", [ht.ServerEmbedding, ht.ServerEmbeddingBag])
def test_the_example_in_the_docstring_runs(kind: type) -> None:
    exec(textwrap.dedent(kind.__doc__.partition("::\n")[2]), {"ht": ht, "torch": torch})


def test_initial_rows_of_another_shape_are_refused() -> None:
    with pytest.raises(ConfigError, match="need the shape of the table"):
        ht.ServerEmbedding(4, 2).initialize_from(torch.ones(3, 2))


# --- every use of the weight ------------------------------------------------------------------------------


def joined(job: Job, **options: Any) -> nn.Module:
    model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM, **options))
    optimizer_of(model, job)
    return model.table


READS: dict[str, Callable[[Any], object]] = {
    "scores": lambda weight: FIRST @ weight.T,
    "linear": lambda weight: nn.functional.linear(FIRST, weight),
    "normalized": lambda weight: FIRST @ nn.functional.normalize(weight.detach().clone()).t(),
    "distances": lambda weight: torch.cdist(FIRST, weight.data),
    "lookup": lambda weight: nn.functional.embedding(BATCHES, weight),
    "row": lambda weight: weight[3],
    "rows": lambda weight: weight[BATCHES[0]],
    "mean": lambda weight: weight.mean(0),
    "numpy": lambda weight: weight.detach().cpu().numpy(),
    "list": lambda weight: weight.data.tolist(),
    "loop": list,
    "matrix": lambda weight: weight.data.copy_(FIRST),
}
WRITES: dict[str, Callable[[Any], object]] = {
    "divided": lambda weight: weight.div_(weight.norm(dim=1, keepdim=True)),
    "assigned": lambda weight: setattr(weight, "data", nn.functional.normalize(weight.data)),
    "matrix": lambda weight: setattr(weight, "data", FIRST),
    "clamped": lambda weight: weight.data.clamp_(-1, 1),
    "slice": lambda weight: weight.data.__setitem__(slice(2), 0),
    "foreach": lambda weight: torch._foreach_mul_([weight], 0.5),
    "out": lambda weight: torch.mul(weight, 2, out=weight.data),
}


@pytest.mark.parametrize("clone", [lambda table: table, copy.deepcopy])
def test_reading_the_weight_is_refused(clone: Callable[[Any], Any]) -> None:
    with ht.init() as job, torch.no_grad():
        for table in (ht.ServerEmbedding(NUM_ROWS, DIM), clone(joined(job))):
            for read in READS.values():
                with pytest.raises(ConfigError, match=r"it is a placeholder.* table.rows\(ids\)"):
                    read(table.weight)


@pytest.mark.parametrize("way", GIVES)
def test_changing_the_weight_in_a_job_is_refused(way: str) -> None:
    model = model_of(ht.ServerEmbedding(NUM_ROWS, DIM))
    GIVES[way](model)
    with ht.init() as job, torch.no_grad():
        optimizer_of(model, job)
        for write in WRITES.values():
            with pytest.raises(ConfigError, match="cannot use the weight of table 'table'.* load_state_dict"):
                write(model.table.weight)
        for name in ("normal_", "xavier_uniform_", "kaiming_uniform_", "orthogonal_", "trunc_normal_", "zeros_"):
            with pytest.raises(ConfigError, match="set them with std="):
                getattr(nn.init, name)(model.table.weight)
        assert torch.equal(model.state_dict()["table.weight"], FIRST)


@pytest.mark.parametrize(
    ("init", "num_rows"),
    [
        (nn.init.orthogonal_, NUM_ROWS),
        *((each, None) for each in (nn.init.orthogonal_, nn.init.kaiming_uniform_, nn.init.kaiming_normal_)),
    ],
)
def test_an_init_that_skips_empty_tensors_is_refused_too(init: Callable[[Any], object], num_rows: int | None) -> None:
    with pytest.raises(ConfigError, match="set them with std="):
        init(ht.ServerEmbedding(num_rows, DIM).weight)


@pytest.mark.parametrize(
    "habit",
    [
        lambda weight: weight.norm().item(),
        lambda weight: nn.utils.parameters_to_vector([weight, FIRST]),
        lambda weight: weight.register_hook(lambda _: None),
        lambda weight: weight.register_post_accumulate_grad_hook(lambda _: None),
        pickle.dumps,
        lambda weight: pickle.dumps(weight.detach().cpu()),
    ],
)
def test_operations_on_all_parameters_that_would_leave_the_rows_out_are_refused(habit: Callable[[Any], object]) -> None:
    with ht.init() as job, pytest.raises(ConfigError, match=r"can skip those whose numel\(\) is 0"):
        habit(joined(job).weight)


def test_operations_that_need_no_rows_work_silently(warnings: list[str]) -> None:
    with ht.init() as job:
        table = joined(job)
        weight = table.weight
        assert (weight.shape, weight.size(0), len(weight), weight.numel()) == ((NUM_ROWS, DIM), NUM_ROWS, NUM_ROWS, 0)
        assert weight.new_ones(2).tolist() == torch.ones(2).double().to(weight).tolist() == [1, 1]
        assert "size=(0, 5)" in repr(weight) and weight.grad is None
        table.float().requires_grad_(True).zero_grad()
        loaded = pickle.loads(pickle.dumps(table))
        assert torch.equal(loaded(BATCHES), table(BATCHES))
        average = torch.optim.swa_utils.AveragedModel(table)
        for _ in range(2):
            average.update_parameters(table)
    assert not warnings


def test_a_load_hook_may_rename_the_matrix() -> None:
    with ht.init() as job:
        table = joined(job)
        table.register_load_state_dict_pre_hook(lambda _, state, *__: state.update(weight=state.pop("vectors")))
        table.load_state_dict({"vectors": FIRST})
        assert torch.equal(table.rows(torch.arange(NUM_ROWS)), FIRST)


@pytest.mark.slow
def test_a_model_with_a_table_may_be_compiled() -> None:
    def script(job: Job | None) -> torch.Tensor:
        model = model_of((ht.ServerEmbedding if job else nn.Embedding).from_pretrained(FIRST.clone(), freeze=False))
        optimizer = optimizer_of(model, job)
        model.table.compile(backend="aot_eager")
        train(model, optimizer, job)
        return model.state_dict()["table.weight"]

    torch.testing.assert_close(ht.run(script), script(None))
