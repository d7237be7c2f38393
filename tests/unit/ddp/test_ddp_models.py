"""Common architectures get torchrun's gradients. Rows move in those of their modules that keep them apart."""

import copy

import pytest
import torch
import torch.nn.functional as F
from ddp_oracle import fit, like_torchrun
from ddp_ranks import make_model
from ranks import seeded
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.slow


TEXT = {"vocab_size": 50, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}


EXPERTS = TEXT | {"num_key_value_heads": 2, "num_local_experts": 4}


MODELS = {
    "llama": ("LlamaForCausalLM", TEXT),
    "bert": ("BertForMaskedLM", TEXT),
    "gpt2": ("GPT2LMHeadModel", TEXT | {"bos_token_id": 0, "eos_token_id": 0}),
    "t5": ("T5ForConditionalGeneration", TEXT | {"d_ff": 48, "decoder_start_token_id": 0}),
    "mixtral": ("MixtralForCausalLM", EXPERTS),
    "mixtral with its auxiliary loss": ("MixtralForCausalLM", EXPERTS | {"output_router_logits": True}),
    "swin": ("SwinForImageClassification", {"embed_dim": 8, "depths": [2, 2], "num_heads": [1, 2], "window_size": 2}),
}


def make_batch(class_name, generator, *, length):
    if "Image" in class_name:
        pixels = torch.randn(8, 3, 16, 16, generator=generator)
        return {"pixel_values": pixels, "labels": torch.randint(2, (8,), generator=generator)}
    tokens = torch.randint(1, 50, (8, length), generator=generator)
    mask = torch.arange(length) < torch.randint(4, length + 1, (8, 1), generator=generator)
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}


@pytest.mark.parametrize("name", MODELS)
def test_a_model_of_transformers_has_its_trunk_served(name):
    class_name, options = MODELS[name]
    model_class = getattr(pytest.importorskip("transformers"), class_name)
    config = model_class.config_class(**options)
    for setting, value in config.to_dict().items():
        if "drop" in setting and isinstance(value, float):
            setattr(config, setting, 0.0)
    torch.manual_seed(0)
    network = model_class(config).train()

    def script(rank):
        model = rank.wrap(copy.deepcopy(network))
        generator = torch.Generator().manual_seed(rank.index)
        for _ in range(7):
            model.zero_grad()
            loss = model(**make_batch(class_name, generator, length=10 + 2 * rank.index)).loss
            rank.backward(loss)
        return loss.detach(), [param.grad for param in model.parameters()]

    run = like_torchrun(script, atol=1e-5)
    assert not run.warnings


class OverTokens(nn.Module):
    """Reads 6 tokens of each sample. If ``batch_first`` contradicts the layout, it reads across the samples instead."""

    def __init__(self, kind, *, batch_first, is_time_major):
        super().__init__()
        self.is_time_major = is_time_major
        with seeded(0):
            self.embed = nn.Linear(1, 10)
            self.head = nn.Linear(10, 4)
            if kind == "lstm":
                self.layer = nn.LSTM(10, 10, batch_first=batch_first)
            else:
                self.layer = nn.TransformerEncoderLayer(10, 2, 12, dropout=0.0, batch_first=batch_first)

    def forward(self, x):
        tokens = self.embed(x[..., None])
        tokens = self.layer(tokens.transpose(0, 1) if self.is_time_major else tokens)
        tokens = tokens[0] if isinstance(tokens, tuple) else tokens
        return self.head(tokens.mean(0 if self.is_time_major else 1))


@pytest.mark.parametrize("is_time_major", [False, True], ids=["batch-major", "time-major"])
@pytest.mark.parametrize("batch_first", [False, True])
@pytest.mark.parametrize("kind", ["attention", "lstm"])
def test_a_layer_that_reads_across_the_samples_keeps_them(kind, batch_first, is_time_major):
    def script(rank):
        network = OverTokens(kind, batch_first=batch_first, is_time_major=is_time_major)
        return fit(rank, rank.wrap(network.double()), rank.loader())

    assert ("rows of OverTokens" in like_torchrun(script).notes) == (batch_first != is_time_major)


class Attends(nn.Module):
    """Attends over a sample's 6 features, by the fused kernel or by the operators that the math kernel consists of."""

    def __init__(self, kernel):
        super().__init__()
        self.kernel = kernel
        with seeded(0):
            self.embed = nn.Linear(1, 4).double()

    def forward(self, x):
        tokens = self.embed(x[:, None, :, None])
        if self.kernel == "fused":
            return F.scaled_dot_product_attention(tokens, tokens, tokens)[:, 0, 0]
        if self.kernel == "math":
            return torch.ops.aten._scaled_dot_product_attention_math(tokens, tokens, tokens)[0][:, 0, 0]
        return ((tokens @ tokens.mT * 0.5).softmax(-1) @ tokens)[:, 0, 0]


def test_workers_may_run_different_kernels():
    def script(rank):
        return fit(rank, rank.wrap(Attends(("fused", "math", "eager")[rank.index])), rank.loader())

    assert "rows of Attends" in like_torchrun(script, 3).notes


class Total(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, rank):
        ctx.rank = rank
        return rank.total(tensor)

    @staticmethod
    def backward(ctx, gradient):
        return ctx.rank.total(gradient), None


class SynchronizedNorm(nn.Module):
    """What SyncBatchNorm does on GPUs."""

    def __init__(self, rank):
        super().__init__()
        self.normalize = lambda x: x - Total.apply(x.sum(0), rank) / rank.total(torch.tensor(len(x)))

    def forward(self, x):
        return self.normalize(x)


class FrozenInput(nn.Module):
    """As LoRA with checkpointing, which makes the output of a frozen embedding require a gradient."""

    def __init__(self, is_reentrant):
        super().__init__()
        self.layers = make_model()
        self.layers[0].requires_grad_(False)
        self.is_reentrant = is_reentrant

    def forward(self, x):
        return checkpoint(self.layers[1:], self.layers[0](x).requires_grad_(), use_reentrant=self.is_reentrant)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_checkpoint_behind_a_frozen_layer_is_served(is_reentrant):
    run = like_torchrun(lambda rank: fit(rank, rank.wrap(FrozenInput(is_reentrant)), rank.loader()))
    assert "rows of FrozenInput" in run.notes


class Recurrent(nn.Module):
    """Keeps a state per row from one batch to the next."""

    state = 0

    def forward(self, inputs):
        outputs = torch.tanh(inputs + 0.5 * self.state)
        self.state = outputs.detach()
        return outputs


class Graph(nn.Module):
    """The rows are the nodes of a ring."""

    def forward(self, nodes):
        edges = torch.arange(len(nodes))
        return nodes.index_add(0, edges, nodes[edges.roll(1)])


@pytest.mark.parametrize(
    "layer", [SynchronizedNorm, lambda _: Recurrent(), lambda _: Graph()], ids=["collective", "state", "graph"]
)
def test_only_the_layers_around_a_coupling_are_served(layer):
    run = like_torchrun(lambda rank: fit(rank, rank.wrap(make_model(layer(rank))), rank.loader(drop_last=True)))
    assert "rows of 0 (Linear), 3 (Linear)" in run.notes
