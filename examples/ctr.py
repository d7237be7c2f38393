"""Will this advertisement be clicked? A DeepFM on clicks in Criteo's format, with its embedding tables on the servers.

A line has a click (0 or 1), 13 counts and 26 categories, tab-separated; any but the click may be empty. A header
and blank lines are skipped, and every tenth line is for the test. Without a file, clicks are drawn from a model with
pairwise interactions, which a logistic regression (--linear) cannot learn.

    hpcps launch -n 4 --server-num 2 examples/ctr.py
    hpcps launch -n 4 --server-num 2 examples/ctr.py --data train.txt --batch 4096
"""

from __future__ import annotations

import argparse
import codecs
import gzip
import re
import zlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from sklearn.metrics import log_loss, roc_auc_score
from torch import nn
from torch.utils.data import IterableDataset

import hpcps
import hpcps.torch as ht

NUM_COUNTS, NUM_WORDS, DIM = 13, 26, 8
COUNT = rb"(?:[-+]?\d+(?:\.\d*)?(?:[eE][-+]?\d\d?)?)?"
LINE = re.compile(rb"[01](?:\.0*)?(?:\t%b){%d}(?:\t[^\t]*){%d}" % (COUNT, NUM_COUNTS, NUM_WORDS))


def lines_of(path: Path) -> Iterator[bytes]:
    """The lines of a plain or gzipped file without their ends; a malformed line is an error that names it."""
    with path.open("rb") as raw, gzip.open(raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw as file:
        number = 0
        try:
            for number, text in enumerate(file, 1):
                line = text.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n")
                is_header = (
                    number == 1 and line.lstrip(b'"')[:1].isalpha() and line.count(b"\t") == NUM_COUNTS + NUM_WORDS
                )
                if LINE.fullmatch(line):
                    yield line
                elif line.strip() and not is_header:
                    raise ValueError(f"cannot read line {number} of {path}: {problem_of(line)}")
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise ValueError(f"cannot read line {number + 1} of {path}: {error}; copy the file again") from error


def problem_of(line: bytes) -> str:
    """What is wrong with a malformed line."""
    click, *fields = line.split(b"\t")
    if len(fields) != NUM_COUNTS + NUM_WORDS:
        return f"it has {1 + len(fields)} tab-separated fields, need a click, {NUM_COUNTS} counts and {NUM_WORDS} words"
    for at, count in enumerate(fields[:NUM_COUNTS], 1):
        if not re.fullmatch(COUNT, count):
            return f"count {at} is {count.decode(errors='replace')!r}, need a number or nothing"
    return f"the click is {click.decode(errors='replace')!r}, need 0 or 1"


class Clicks(IterableDataset[bytes]):
    """The lines of a file, or synthetic ones."""

    def __init__(self, source: Path | int, *, test: bool = False) -> None:
        self.source, self.test = source, test

    def __iter__(self) -> Iterator[bytes]:
        return (line for number, line in enumerate(self.lines()) if (number % 10 == 0) == self.test)

    def lines(self) -> Iterator[bytes]:
        if isinstance(self.source, Path):
            yield from lines_of(self.source)
            return
        numbers = np.random.default_rng(0)
        tastes = numbers.standard_normal((NUM_WORDS, 30, 4)) / 4
        for _ in range(0, self.source, 1000):
            words = (30 * numbers.random((1000, NUM_WORDS)) ** 1.5).astype(int)
            vectors = tastes[np.arange(NUM_WORDS), words]
            logits = (vectors.sum(1) ** 2 - (vectors**2).sum(1)).sum(1) - 1
            clicks = numbers.random(1000) < 1 / (1 + np.exp(-logits))
            for click, row in zip(clicks, words, strict=True):
                yield b"\t".join([b"%d" % click, *[b"%d" % (word % 7) for word in row[:13]], *[b"%x" % w for w in row]])


def bucket(count: bytes) -> int:
    """A count's number of binary digits, with its sign. pandas writes 5 as 5.0 in a column that has gaps."""
    value = int(float(count))
    return -value.bit_length() if value < 0 else value.bit_length()


def read(lines: list[bytes]) -> tuple[torch.Tensor, torch.Tensor]:
    """The id of each field's value, and the click labels."""
    rows = [line.rstrip(b"\r\n").split(b"\t") for line in lines]
    ids = [
        [
            zlib.crc32(b"%d %d" % (at, bucket(word)) if at < NUM_COUNTS and word else b"%d %b" % (at, word))
            for at, word in enumerate(row[1:])
        ]
        for row in rows
    ]
    return torch.tensor(ids), torch.tensor([float(row[0]) for row in rows])


class DeepFM(nn.Module):
    """A weight and a vector per feature value: their sum, all pairwise products, and a network over the vectors."""

    def __init__(self, *, linear: bool) -> None:
        super().__init__()
        self.linear = linear
        self.weights = ht.ServerEmbeddingBag(None, 1, mode="sum", std=0.0)
        self.vectors = ht.ServerEmbedding(None, DIM, std=0.05)
        self.mlp = nn.Sequential(nn.Linear((NUM_COUNTS + NUM_WORDS) * DIM, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.weights(ids).squeeze(1)
        if self.linear:
            return logits
        vectors = self.vectors(ids)
        pairs = (vectors.sum(1).square() - vectors.square().sum(1)).sum(1) / 2
        return logits + pairs + self.mlp(vectors.flatten(1)).squeeze(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Learn from clicks, with embedding tables on servers.")
    parser.add_argument("--data", type=Path, help="a file in Criteo's format, plain or .gz")
    parser.add_argument("--samples", type=int, default=200_000, help="synthetic lines to generate without a file")
    parser.add_argument("--batch", type=int, default=512, help="global batch size")
    parser.add_argument("--linear", action="store_true", help="a logistic regression, to compare with")
    args = parser.parse_args()
    if args.data and not args.data.exists():
        parser.error(f"cannot read {args.data}: there is no such file")
    source = args.data or args.samples
    with hpcps.init() as job:
        torch.manual_seed(0)
        model = DeepFM(linear=args.linear).to(job.device)
        tables = [model.weights, model.vectors][: 1 if args.linear else 2]
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.05), model, job)
        train = ht.DistributedLoader(
            Clicks(source), args.batch, job, collate_fn=read, rows=lambda batch: dict.fromkeys(tables, batch[0])
        )
        for _ in job.epochs(1):
            for ids, clicks in train:
                optimizer.zero_grad()
                loss = nn.functional.binary_cross_entropy_with_logits(model(ids), clicks.to(job.device))
                loss.backward()
                optimizer.step()
                job.log(loss=loss)
        if job.is_first:
            test = torch.utils.data.DataLoader(Clicks(source, test=True), 4096, collate_fn=read)
            with torch.no_grad():
                found = [(model(ids).sigmoid().cpu(), clicks) for ids, clicks in test]
            chances, clicks = (torch.cat(parts).double() for parts in zip(*found, strict=True))
            job.summary(test_auc=roc_auc_score(clicks, chances), test_log_loss=log_loss(clicks, chances))


if __name__ == "__main__":
    main()
