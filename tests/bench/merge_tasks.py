"""What merge.py trains: three models from scratch, and a pretrained encoder in full and with LoRA."""

from __future__ import annotations

import csv
import functools
import gzip
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from converge_tasks import Problem, flights, mnist, shakespeare
from runs import DATA
from torch import nn
from torch.nn import functional

FILMS = DATA / "ctr" / "movielens-latest-small" / "movies.csv.gz"
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
NUM_LAYERS, TITLE_TOKENS, LORA_RANK = 2, 8, 8
NUM_VALIDATION_FILMS = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """Sized so that all runs together take one core about 40 minutes.

    Args:
        make: the problem, given a seed and the number of training samples.
        optimizer: given the parameters and a learning rate.
        rates: peak learning rates: about 1/3, 1, 3 and 10 times a usual one. Runs this short are still better at the
            third than at the second, and a rule that lengthens the steps can do harm only beyond the best rate.
        batch: samples of a global batch.
        num_steps: of a run.
    """

    make: Callable[[int, int], Problem]
    optimizer: Callable[[Iterable[nn.Parameter], float], torch.optim.Optimizer]
    rates: tuple[float, ...]
    batch: int = 36
    num_steps: int = 400


class Adapted(nn.Module):
    """A frozen linear layer with a LoRA adapter."""

    def __init__(self, frozen: nn.Linear) -> None:
        super().__init__()
        self.frozen = frozen
        self.down = nn.Linear(frozen.in_features, LORA_RANK, bias=False)
        self.up = nn.Linear(LORA_RANK, frozen.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return self.frozen(values) + self.up(self.down(values))


class Tagger(nn.Module):
    """The encoder's first layers without dropout, and a new head on the mean token. The embeddings are frozen."""

    def __init__(self, frequencies: torch.Tensor, *, has_adapters: bool) -> None:
        super().__init__()
        self.encoder = pretrained("AutoModel", num_hidden_layers=NUM_LAYERS, add_pooling_layer=False).eval()
        self.encoder.requires_grad_(not has_adapters).embeddings.requires_grad_(False)
        if has_adapters:
            for parent in list(self.encoder.modules()):
                for name, child in list(parent.named_children()):
                    if isinstance(child, nn.Linear):
                        setattr(parent, name, Adapted(child))
        self.head = nn.Linear(self.encoder.config.hidden_size, len(frequencies))
        self.head.bias.data = frequencies.logit()

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        is_word = tokens != 0
        states = self.encoder(tokens, attention_mask=is_word).last_hidden_state
        return self.head((states * is_word[..., None]).sum(1) / is_word.sum(1, keepdim=True))


def pretrained(kind: str, **options: object):
    """A part of the encoder, which is downloaded on first use."""
    import transformers
    from huggingface_hub import constants

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, 86_400)  # above 24 days it overflows in poll
    transformers.logging.set_verbosity_error()  # it would list the unused layers
    transformers.logging.disable_progress_bar()
    return getattr(transformers, kind).from_pretrained(ENCODER, **options)


@functools.cache
def read_films() -> tuple[torch.Tensor, torch.Tensor]:
    """The tokens of each title, and for each genre whether the film has it."""
    with gzip.open(FILMS, "rt", encoding="utf-8") as lines:
        _, titles, lists = zip(*list(csv.reader(lines))[1:], strict=True)
    own = [each.split("|") for each in lists]
    names = sorted(set().union(*own))
    encoded = pretrained("AutoTokenizer")(list(titles), padding="max_length", truncation=True, max_length=TITLE_TOKENS)
    return torch.tensor(encoded.input_ids), torch.tensor([[name in each for name in names] for each in own]).float()


def genres(seed: int, num_samples: int, *, has_adapters: bool = False) -> Problem:
    """Predict the genres of MovieLens's films from their titles. No film is seen twice."""
    tokens, tags = read_films()
    order = torch.randperm(len(tokens), generator=torch.Generator().manual_seed(0))
    held_out, train = order.tensor_split([NUM_VALIDATION_FILMS])
    torch.manual_seed(seed)
    train = train[torch.randperm(len(train))[:num_samples]]
    return Problem(
        model=Tagger(tags.mean(0), has_adapters=has_adapters),
        layers=[],
        loss=functional.binary_cross_entropy_with_logits,
        train=(tokens[train], tags[train]),
        validation=(tokens[held_out], tags[held_out]),
    )


_ADAM = functools.partial(torch.optim.AdamW, weight_decay=0.0, fused=True)
_SGD = functools.partial(torch.optim.SGD, momentum=0.9)
_LORA = functools.partial(genres, has_adapters=True)

TASKS = {
    "full": Task(make=genres, optimizer=_ADAM, rates=(1e-4, 3e-4, 1e-3, 3e-3), batch=18, num_steps=96),
    "lora": Task(make=_LORA, optimizer=_ADAM, rates=(1e-3, 3e-3, 1e-2, 3e-2), batch=18, num_steps=96),
    "flights": Task(make=flights, optimizer=_ADAM, rates=(7e-3, 2e-2, 6e-2, 0.2), batch=2048, num_steps=256),
    "mnist": Task(make=mnist, optimizer=_SGD, rates=(0.017, 0.05, 0.15, 0.45)),
    "shakespeare": Task(make=shakespeare, optimizer=_ADAM, rates=(1e-3, 3e-3, 1e-2, 3e-2), batch=18, num_steps=320),
}
