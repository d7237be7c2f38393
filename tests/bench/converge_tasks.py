"""What converge.py and stale.py train: a character-level transformer, the flights example's model, an MLP on MNIST."""

from __future__ import annotations

import functools
import gzip
import runpy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from runs import DATA, ROOT
from torch import nn
from torch.nn import functional

TEXT = DATA / "text" / "tinyshakespeare.txt"
IMAGES = DATA / "images" / "t10k-images-idx3-ubyte.gz"
LABELS = DATA / "images" / "t10k-labels-idx1-ubyte.gz"
SPEEDS = (3, 2, 1, 1)
CONTEXT, WIDTH, NUM_HEADS, NUM_BLOCKS = 32, 96, 4, 2
NUM_VALIDATION_TEXTS = 256
NUM_VALIDATION_IMAGES = 1000

Samples = tuple[torch.Tensor, torch.Tensor]
"""Inputs and targets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A task with a seed.

    Args:
        model: freshly initialized.
        layers: those that take the emulated device's time.
        loss: of outputs and targets.
        train: all samples of the run, in order.
        validation: held out.
    """

    model: nn.Module
    layers: Sequence[nn.Module]
    loss: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    train: Samples
    validation: Samples


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """Sized so that a ring allreduce takes about as long as the balanced computation, and two cores keep up.

    Args:
        make: the problem, given a seed and the number of training samples.
        batch: samples of a global batch.
        num_steps: of a run.
        learning_rate: at its peak.
        sample_s: forward and backward of a sample at speed 1.
        link_mbit: of every host, Mb/s each way.
    """

    make: Callable[[int, int], Problem]
    batch: int
    num_steps: int
    learning_rate: float
    sample_s: float
    link_mbit: int


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        # A bias of the keys has no gradient but rounding noise, which Adam would scale up to full steps.
        self.project = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH, bias=False))
        self.merge = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        queries, keys, contents = self.project(values).unflatten(2, (3, NUM_HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(queries, keys, contents, is_causal=True)
        values = values + self.merge(attended.transpose(1, 2).flatten(2))
        return values + self.mlp(values)


class Transformer(nn.Module):
    def __init__(self, num_characters: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(num_characters, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(NUM_BLOCKS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, num_characters))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Logits of each next character, shape [batch, characters, context]."""
        return self.head(self.blocks(self.characters(text) + self.positions)).transpose(1, 2)


@functools.cache
def read_text() -> torch.Tensor:
    return torch.frombuffer(bytearray(TEXT.read_bytes()), dtype=torch.uint8).unique(return_inverse=True)[1]


def shakespeare(seed: int, num_samples: int) -> Problem:
    """The last tenth of the text is held out."""
    text = read_text()
    train, held_out = (part.unfold(0, CONTEXT + 1, 1) for part in text.tensor_split([len(text) * 9 // 10]))
    torch.manual_seed(seed)
    train = train[torch.randint(len(train), (num_samples,))]
    held_out = held_out[:: len(held_out) // NUM_VALIDATION_TEXTS][:NUM_VALIDATION_TEXTS]
    model = Transformer(int(text.max()) + 1)
    return Problem(
        model=model,
        layers=[layer for block in model.blocks for layer in (block.project, block.mlp)],
        loss=functional.cross_entropy,
        train=(train[:, :-1], train[:, 1:]),
        validation=(held_out[:, :-1], held_out[:, 1:]),
    )


class Perceptron(nn.Module):
    """Has about as many parameters as the transformer, so that the same links suit both."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Logits of the digits. Pixels stay bytes until here, because every rank holds all samples of the run."""
        return self.layers(pixels / 255)


@functools.cache
def read_digits() -> Samples:
    pixels = torch.frombuffer(bytearray(gzip.decompress(IMAGES.read_bytes())), dtype=torch.uint8, offset=16)
    digits = torch.frombuffer(bytearray(gzip.decompress(LABELS.read_bytes())), dtype=torch.uint8, offset=8)
    return pixels.view(len(digits), -1), digits.long()


def mnist(seed: int, num_samples: int) -> Problem:
    """MNIST's 10,000 test images, of which the seed holds out a tenth."""
    pixels, digits = read_digits()
    torch.manual_seed(seed)
    held_out, train = torch.randperm(len(digits)).tensor_split([NUM_VALIDATION_IMAGES])
    train = train[torch.randint(len(train), (num_samples,))]
    model = Perceptron()
    return Problem(
        model=model,
        layers=list(model.layers[::2]),
        loss=functional.cross_entropy,
        train=(pixels[train], digits[train]),
        validation=(pixels[held_out], digits[held_out]),
    )


@functools.cache
def flights_example() -> dict[str, Any]:
    """The names of examples/flights.py."""
    return runpy.run_path(str(ROOT / "examples" / "flights.py"))


@functools.cache
def read_flights() -> tuple[torch.Tensor, torch.Tensor, int, int]:
    return flights_example()["encode"](flights_example()["read_flights"]())


def flights(seed: int, num_samples: int) -> Problem:
    """A random fifth of the flights is held out."""
    ids, late, num_deep_rows, num_wide_rows = read_flights()
    order = torch.randperm(len(ids), generator=torch.Generator().manual_seed(0))
    train, held_out = order.tensor_split([len(order) * 4 // 5])
    torch.manual_seed(seed)
    train = torch.cat([train[torch.randperm(len(train))] for _ in range(0, num_samples, len(train))])[:num_samples]
    model = flights_example()["WideAndDeep"](num_deep_rows, num_wide_rows)
    return Problem(
        model=model,
        layers=[model.deep, model.mlp, model.wide],
        loss=functional.binary_cross_entropy_with_logits,
        train=(ids[train], late[train]),
        validation=(ids[held_out], late[held_out]),
    )


TASKS = {
    "shakespeare": Task(make=shakespeare, batch=28, num_steps=110, learning_rate=5e-3, sample_s=0.02, link_mbit=100),
    "flights": Task(make=flights, batch=2048, num_steps=110, learning_rate=0.02, sample_s=0.00025, link_mbit=50),
}
