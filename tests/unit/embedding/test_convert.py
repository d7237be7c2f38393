"""`convert_embeddings`: a converted model trains like the original, and what cannot be converted says why."""

from __future__ import annotations

import copy
import logging
import pickle
from pathlib import Path

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.embedding.modules import ServerTable
from hpcps.errors import ConfigError

IDS = torch.randint(50, (48, 3), generator=torch.Generator().manual_seed(1))


class Small(nn.Embedding):
    def reset_parameters(self):
        nn.init.normal_(self.weight, std=0.1)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.items = Small(50, 4, padding_idx=3)
        self.history = self.items
        self.bags = nn.ModuleList(nn.EmbeddingBag(60, 4, mode=mode, padding_idx=-11) for mode in ("sum", "mean", "max"))
        self.frozen = nn.Embedding.from_pretrained(torch.randn(50, 4))
        self.tiny = nn.Embedding(2, 4, padding_idx=0)
        self.top = nn.Linear(4, 1)

    def forward(self, ids):
        each = self.items(ids[:, :1]) * self.history(input=ids) + self.frozen(ids) + self.tiny(ids % 2)
        return self.top(each.sum(1) + sum(bag(ids) for bag in self.bags))


@pytest.fixture
def warned(monkeypatch):
    """The warnings of the conversion; a job detaches the package's logger from caplog."""
    found = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: found.append(record.getMessage())
    monkeypatch.setattr(logging.getLogger("hpcps.embedding.convert"), "handlers", [handler])
    return found


def tables_of(model):
    return [name for name, module in model.named_modules() if isinstance(module, ServerTable)]


def adagrad(model):
    return torch.optim.Adagrad(model.parameters(), lr=0.1, eps=1e-3)


def train(model, optimizer, job=None):
    batches = IDS.split(12)
    if job is not None:
        optimizer = ht.DistributedOptimizer(optimizer, model, job)
        batches = ht.DistributedLoader(IDS, 12, job, shuffle=False)
    for _ in job.epochs(1) if job else range(1):
        for ids in batches:
            optimizer.zero_grad()
            model(ids).square().mean().backward()
            optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("optimizer_first", [False, True])
def test_it_trains_like_the_original(optimizer_first):
    torch.manual_seed(0)
    original = Net()

    def worker(job):
        model = copy.deepcopy(original)
        optimizer = adagrad(model) if optimizer_first else None
        assert tables_of(ht.convert_embeddings(model, 50)) == ["items", "bags.0", "bags.1", "bags.2", "frozen"]
        return train(model, optimizer or adagrad(model), job)

    got = run_ranks(worker, num_workers=2, num_servers=2).results[0]
    torch.testing.assert_close(got, train(original, adagrad(original)))


@pytest.mark.slow
def test_an_export_loads_into_the_original(tmp_path: Path):
    model = ht.convert_embeddings(Net(), 50)
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path / "run"), every="4"))
    expected = run_ranks(lambda job: train(model, adagrad(model), job), num_workers=1, config=config).results[0]
    assert main(["ckpt", "export", str(tmp_path / "run"), str(tmp_path / "model.pt")]) == 0
    original = Net()
    original.load_state_dict(torch.load(tmp_path / "model.pt")["model"])
    torch.testing.assert_close(original.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_layer_keeps_what_the_script_gave_it(dtype, warned):
    layer = Small(50, 4, dtype=dtype).eval()
    layer.note = "kept"
    handle = layer.register_forward_hook(lambda module, args, out: 2 * out)
    expected = layer(IDS)
    random_state = torch.get_rng_state()
    assert ht.convert_embeddings(ht.convert_embeddings(layer, 1), 1) is layer
    assert torch.equal(torch.get_rng_state(), random_state)
    torch.testing.assert_close(layer(IDS), expected)
    handle.remove()
    for each in (layer, copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        assert isinstance(each, Small) and isinstance(each, ht.ServerEmbedding)
        assert (each.note, each.training, each.weight.numel()) == ("kept", False, 0)
        torch.testing.assert_close(2 * each(IDS), expected)
    assert not warned


class Scaled(nn.Embedding):
    def forward(self, ids):
        return 2 * super().forward(ids)


OBSTACLES = [
    ("0.weight and 1.weight are tied", lambda model: setattr(model[1], "weight", model[0].weight)),
    ("are tied", lambda model: model.register_buffer("first", model[0].weight.data[:2])),
    ("its own forward", lambda model: model.__setitem__(0, Scaled(50, 4))),
    ("its own forward", lambda model: setattr(model[0], "forward", print)),
    ("max_norm", lambda model: setattr(model[0], "max_norm", 1.0)),
    ("scale_grad_by_freq", lambda model: setattr(model[0], "scale_grad_by_freq", True)),
    ("torch.float64", lambda model: model.double()),
    ("plain weight", lambda model: nn.utils.parametrizations.weight_norm(model[0])),
    ("gradient hooks", lambda model: model[0].weight.register_hook(print)),
    ("has a gradient", lambda model: model(IDS).sum().backward()),
    ("shape (60, 4)", lambda model: setattr(model[0].weight, "data", torch.ones(60, 4))),
    ("attribute 'seed'", lambda model: setattr(model[0], "seed", 3)),
]


@pytest.mark.parametrize(("reason", "change"), OBSTACLES)
def test_a_layer_that_would_differ_stays_with_the_reason(reason, change, warned):
    model = nn.Sequential(nn.Embedding(50, 4), nn.Linear(4, 50))
    change(model)
    assert not tables_of(ht.convert_embeddings(model, 1))
    (text,) = warned
    assert text.startswith("embedding '0' stays on the workers") and reason in text


def test_a_layer_is_excluded_by_any_of_its_names():
    assert tables_of(ht.convert_embeddings(Net(), 50, exclude=["history", "bags.1"])) == ["bags.0", "bags.2", "frozen"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "'1': it is on the meta device.*pass std="),
        ({"std": -1}, "std=-1; need"),
        ({"std": {"2": 1}}, "no embedding layer '2'"),
        ({"exclude": "10"}, "no embedding layer '10'"),
    ],
)
def test_a_refusal_changes_nothing(options, message):
    model = nn.Sequential(nn.Embedding(9, 2), nn.Embedding(9, 2, device="meta"))
    with pytest.raises(ConfigError, match=message):
        ht.convert_embeddings(model, 1, **options)
    assert not tables_of(model)


def test_an_unused_std_is_named(warned):
    ht.convert_embeddings(Net(), 50, std=0.5)
    assert warned[0].startswith("std=0.5 is not used")


def test_it_is_refused_while_a_job_has_the_model():
    model = Net()
    with ht.init() as job:
        ht.DistributedOptimizer(adagrad(model), model, job)
        with pytest.raises(ConfigError, match="has a DistributedOptimizer already"):
            ht.convert_embeddings(model, 50)
    assert len(tables_of(ht.convert_embeddings(model, 50))) == 5


@pytest.mark.parametrize(
    "initialize", [lambda layer: layer.reset_parameters(), lambda layer: layer.weight.data.zero_()]
)
def test_a_later_initialization_is_refused(initialize):
    layer = ht.convert_embeddings(nn.Embedding(9, 2, padding_idx=0), 1)
    with pytest.raises(ConfigError, match="cannot use the weight of the table"):
        initialize(layer)


@pytest.mark.parametrize(
    "clip",
    [
        lambda params: nn.utils.clip_grad_norm_(params, 1.0),
        lambda params: nn.utils.clip_grad_value_(params, 1.0),
        lambda params: [param.grad.data.div_(2) for param in params],
        lambda params: [setattr(param, "grad", 0.5 * param.grad) for param in params],
        lambda params: [setattr(param.grad, "data", param.grad.data.clamp(-1, 1)) for param in params],
    ],
)
@pytest.mark.parametrize("num_workers", [1, 2])
def test_clipping_that_reached_the_layer_before_is_refused(clip, num_workers):
    def worker(job):
        model = ht.convert_embeddings(nn.Sequential(nn.EmbeddingBag(50, 4), nn.Linear(4, 1)), 1)
        optimizer = ht.DistributedOptimizer(adagrad(model), model, job)
        for _ in range(2):
            job.backward(model(IDS).mean())
        with pytest.raises(ConfigError, match=r"^cannot use the gradient of table '0'"):
            clip(list(model.parameters()))
        clip([param for param in model.parameters() if param.numel()])
        optimizer.step()

    run_ranks(worker, num_workers=num_workers, config=RunConfig(precision=("fp16",)))


def test_a_model_on_the_meta_device(warned):
    torch.manual_seed(0)
    with torch.device("meta"):
        model = Net()
        model.items = nn.Embedding(10**12, 4, padding_idx=3)
    ht.convert_embeddings(model, 50, std=0.02)
    assert not model.tiny.weight[0].any() and 0 < model.tiny.weight.abs().max() < 0.2
    with ht.init() as job:
        with pytest.raises(ConfigError, match=r"'top\.weight': it is on the meta device; call model\.to_empty"):
            ht.DistributedOptimizer(adagrad(model), model, job)
        model.to_empty(device=job.device)
        model.apply(lambda module: getattr(module, "reset_parameters", int)())
        nn.init.normal_(model.history.weight, std=0.02).data[model.history.padding_idx].zero_()
        with pytest.raises(ConfigError, match="in nn.init.*set them with std="):
            nn.init.normal_(model.history.weight, mean=5)
        optimizer = ht.DistributedOptimizer(adagrad(model), model, job)
        rows = model.items.rows(torch.arange(5000))
        model(torch.tensor([[3, 4], [5, 6]])).mean().backward()
        optimizer.step()
        assert (model.items.rows(torch.arange(5000)) != rows).any(1).nonzero().tolist() == [[5]]
    assert rows.std().item() == pytest.approx(0.02, rel=0.05) and not rows[3].any()
    assert not warned


def test_a_model_on_the_meta_device_loads_a_state_dict():
    torch.manual_seed(0)
    original = Net()
    with torch.device("meta"):
        model = ht.convert_embeddings(Net(), 50, std=1)
    model.load_state_dict(copy.deepcopy(original.state_dict()), assign=True)
    got = ht.run(lambda job: train(model, adagrad(model), job))
    torch.testing.assert_close(got, train(original, adagrad(original)))


@pytest.mark.parametrize(
    ("ours", "theirs"), [(ht.ServerEmbedding, nn.Embedding), (ht.ServerEmbeddingBag, nn.EmbeddingBag)]
)
def test_tables_take_the_arguments_of_torch(ours, theirs):
    options = {"num_embeddings": 50, "embedding_dim": 4, "padding_idx": 1, "max_norm": None, "norm_type": 2.0}
    options |= {"scale_grad_by_freq": False, "sparse": False, "device": "cpu", "dtype": torch.float16}
    options["_weight"] = torch.randn(50, 4).half()
    call = {"input": IDS.flatten()}
    if theirs is nn.EmbeddingBag:
        options |= {"mode": "sum", "include_last_offset": True}
        call |= {"offsets": torch.tensor([0, 0, 9, IDS.numel()]), "per_sample_weights": torch.rand(IDS.numel()).half()}
    torch.testing.assert_close(ours(**options)(**call), theirs(**options)(**call))
    assert ours(9, 2, device="meta").weight.device.type == "cpu"
    with pytest.raises(TypeError, match="pass the ids once"):
        ours(**options)(IDS, input=IDS)
