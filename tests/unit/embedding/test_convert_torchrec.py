"""Conversion of TorchRec's collections, on a stand-in and, where it is installed, on TorchRec."""

from __future__ import annotations

import copy
import pickle
import sys
from functools import partial

import pytest
import torch
import torchrec_standin
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.embedding.cache import CachedRows
from hpcps.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of TorchRec's imports

FEATURES = {"users": ["user"], "ads": ["item", "seen"], "tiny": ["hour"]}
KEYS = ["seen", "hour", "user", "item"]
META = torch.device("meta")


@pytest.fixture(params=["stand-in", pytest.param("torchrec", marks=pytest.mark.slow)])
def library(request, monkeypatch):
    if request.param == "torchrec":
        return pytest.importorskip("torchrec")
    monkeypatch.setitem(sys.modules, "torchrec.modules.embedding_modules", torchrec_standin)
    return torchrec_standin


def collection(library, kind="EmbeddingBag", num_rows=100, device=None, **options):
    config = partial(getattr(library, f"{kind}Config"), embedding_dim=8, **options)
    tables = [
        config(name=name, num_embeddings=25 if name == "tiny" else num_rows, feature_names=features)
        for name, features in FEATURES.items()
    ]
    return getattr(library, f"{kind}Collection")(tables, device=device)


def loss_of(library, model, seed):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(4, (6 * len(KEYS),), generator=generator)
    values = torch.randint(25, (int(lengths.sum()),), generator=generator)
    features = library.KeyedJaggedTensor(keys=KEYS, values=values, lengths=lengths)
    found = model(features) if seed % 2 else model(features=features)
    vectors = [found[key] if torch.is_tensor(found[key]) else found[key].values() for key in KEYS]
    return (torch.cat(vectors) - 1).square().mean()


def train(job, library, original, make):
    model = copy.deepcopy(original)
    optimizer = make((ht.convert_embeddings(model, 100) if job else model).parameters())
    optimizer = ht.DistributedOptimizer(optimizer, model, job, loss="mean") if job else optimizer
    for step in range(4):
        optimizer.zero_grad()
        losses = [loss_of(library, model, 2 * step + worker) for worker in ([job.worker_index] if job else [0, 1])]
        torch.stack(losses).mean().backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("kind", ["EmbeddingBag", "Embedding"])
def test_a_collection_trains_like_the_original(library, kind):
    worker = partial(train, library=library, original=collection(library, kind), make=ht.RowWiseAdagrad)
    torch.testing.assert_close(run_ranks(worker, num_workers=2, num_servers=2).results[0], worker(None))


@pytest.mark.parametrize("kind", ["EmbeddingBag", "Embedding"])
def test_a_forward_pass_makes_one_request(library, kind, monkeypatch):
    model = pickle.loads(pickle.dumps(ht.convert_embeddings(ht.convert_embeddings(collection(library, kind), 100), 1)))
    requests = []
    request = CachedRows.request
    with ht.init() as job:
        ht.DistributedOptimizer(ht.RowWiseAdagrad(model.parameters()), model, job)
        monkeypatch.setattr(CachedRows, "request", lambda *args, **kw: requests.append(args) or request(*args, **kw))
        for seed in (1, 2):
            loss_of(library, model, seed)
            assert len(requests) == seed


@pytest.mark.parametrize(
    ("init_fn", "std"),
    [
        (None, (3 * 10**10) ** -0.5),
        (nn.init.xavier_normal_, (2 / 10**10) ** 0.5),
        (lambda weight: weight.data.normal_(), 1),
        (nn.init.zeros_, 0),
    ],
)
def test_rows_from_the_meta_device_have_the_scale_of_the_config(library, init_fn, std):
    model = collection(library, num_rows=10**10, device=META, init_fn=init_fn)
    ht.convert_embeddings(model, std={"embedding_bags.ads": 3})
    with ht.init() as job:
        ht.DistributedOptimizer(ht.RowWiseAdagrad(model.parameters()), model, job)
        found = [model.embedding_bags[name].rows(torch.arange(2000)).std().item() for name in ("users", "ads")]
    assert found == pytest.approx([std, 3], rel=0.05)


def test_small_tables_leave_the_meta_device_and_can_be_reset(library):
    model = ht.convert_embeddings(collection(library, "Embedding", device=META), 100)
    assert 0.15 < model.embeddings["tiny"].weight.abs().max() <= 0.2
    nn.init.ones_(model.to_empty(device="cpu").embeddings["tiny"].weight)
    model.reset_parameters()
    assert 0.15 < model.embeddings["tiny"].weight.abs().max() <= 0.2


@pytest.mark.parametrize(
    "init_fn",
    [
        nn.init.uniform_,
        nn.init.ones_,
        nn.init.trunc_normal_,
        lambda weight: weight.data.normal_().mul_(0.1),
        lambda weight: weight.data.normal_()[0].zero_(),
        lambda weight: weight.data.numpy().fill(1),
    ],
)
def test_values_that_servers_cannot_generate_are_refused(library, init_fn):
    with pytest.raises(ConfigError, match=r"pass std=\{'embedding_bags.users': \.\.\.\}"):
        ht.convert_embeddings(collection(library, device=META, init_fn=init_fn), 100)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["auto", "servers"])
def test_the_row_wise_adagrad_of_torchrec_is_ours(place):
    torchrec = pytest.importorskip("torchrec")
    options = {"lr": 0.1, "lr_decay": 0.1, "initial_accumulator_value": 0.01, "eps": 1e-3}
    make = partial(torchrec.optim.RowWiseAdagrad, **options)
    worker = partial(train, library=torchrec, original=collection(torchrec), make=make)
    expected = worker(None)
    torch.testing.assert_close(worker(None, make=partial(ht.RowWiseAdagrad, **options)), expected)
    got = run_ranks(worker, num_workers=2, config=RunConfig(optimizer_on=place)).results[0]
    torch.testing.assert_close(got, expected)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["NONE", "L2", "DECOUPLE"])
def test_row_wise_adagrad_is_that_of_fbgemm(mode):
    """On the CPU, FBGEMM ignores the decay of float32 tables. It moves these rows by about 0.2."""
    torch.manual_seed(0)
    decay = 0.0 if mode == "NONE" else 0.3
    ops = pytest.importorskip("fbgemm_gpu.split_table_batched_embeddings_ops_training")
    fused = ops.SplitTableBatchedEmbeddingBagsCodegen(
        [(30, 8, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU)],
        optimizer=ops.OptimType.EXACT_ROWWISE_ADAGRAD,
        learning_rate=0.1,
        eps=1e-10,
        weights_precision=ops.SparseType.FP16 if decay else ops.SparseType.FP32,
        stochastic_rounding=False,
        weight_decay=decay,
        weight_decay_mode=ops.WeightDecayMode[mode],
    )
    (weight,) = fused.split_embedding_weights()
    table = ht.ServerEmbeddingBag(30, 8, mode="sum", include_last_offset=True, _weight=weight.normal_().clone())
    optimizer = ht.RowWiseAdagrad(
        table.parameters(), 0.1, weight_decay=decay, decoupled_weight_decay=mode == "DECOUPLE"
    )
    with ht.init() as job:
        optimizer = ht.DistributedOptimizer(optimizer, table, job)
        for ids in torch.randint(30, (5, 9), generator=torch.Generator().manual_seed(0)):
            for module in (fused, table):
                module(ids, torch.tensor([0, 4, 9])).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.testing.assert_close(table.state_dict()["weight"], weight.float(), rtol=0, atol=3e-3 if decay else 1e-6)
