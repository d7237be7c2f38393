"""Arguments that a launcher would read are encoded, and decode to the same words."""

from __future__ import annotations

import random
import re

import pytest

from hpcps.cli.main import main
from hpcps.cli.run import program_words
from hpcps.errors import ConfigError
from hpcps.launch.arguments import decode, protect


@pytest.mark.parametrize(
    "word", [":", "", '"a"', "--map-by", "--rank-by", "--bind-to=x", "--runtime-options", "-mca", "--prtemca"]
)
def test_arguments_that_a_launcher_would_read_are_encoded(word: str) -> None:
    words = ["--seed=1", "train.py", word, "é\n\udcff", word]
    (flag, text), (reason,) = protect(words, launcher_kind="openmpi5")
    assert re.fullmatch(r"[\w+/=]+", text) and repr(word) in reason
    assert decode([flag, text]) == words


def test_ordinary_arguments_stay_readable() -> None:
    words = ["--emulate-speeds=3:1", "train.py", "--batch-size", "8", "-v", "a b", "--encoded"]
    assert protect(words, launcher_kind="openmpi5") == (words, [])
    assert decode(words) == words


def test_only_open_mpi_limits_the_total_size() -> None:
    rng = random.Random(0)
    words = [rng.randbytes(100).hex() for _ in range(2000)]
    encoded, _ = protect(words, launcher_kind="srun")
    assert max(map(len, encoded)) < 128 * 1024 and decode(encoded) == words
    with pytest.raises(ConfigError, match="let the script read them from a file"):
        protect(words, launcher_kind="openmpi5")


def test_incomplete_encoded_arguments_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    (flag, text), _ = protect(["train.py", ":"], launcher_kind="mpich")
    assert main(["run", flag, text[:-8]]) == 2
    assert capsys.readouterr().err.startswith("hpcps run: cannot decode the arguments after --encoded")


def test_a_script_that_is_named_like_a_flag_stays_the_script() -> None:
    assert program_words(["--odd.py", "a"]) == ("--", "--odd.py", "a")
    assert program_words(["-m", "train"]) == ("-m", "train")
