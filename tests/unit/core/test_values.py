"""Sizes, times, letter case and settings files, as people write them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.core.settings import MAX_FILE_BYTES, SETTINGS, Layer, load_toml, nested_layer, resolve, toml_literal
from hpcps.core.units import parse_bytes, parse_rate, parse_seconds
from hpcps.errors import ConfigError
from hpcps.forecast.inputs import FLAGS

SIZES = {
    "4096": 4096, "7 B": 7, "2K": 2048, "512m": 512 << 20, "64G": 64 << 30, "1T": 1 << 40, "1P": 1 << 50,
    "1.5Gi": 3 << 29, "1TiB": 1 << 40, ".5gib": 1 << 29, "1TB": 10**12, "1.001 kB": 1001, "64e9": 64 * 10**9,
}  # fmt: skip
RATES = {
    "250Mb/s": 31.25e6, "250MB/s": 250e6, "250 Mbit/s": 31.25e6, "25gbit": 3.125e9, "25Gbps": 3.125e9, "8kb/s": 1000,
    "25gbps": 3.125e9, "10GbE": 1.25e9, "10Gb": 1.25e9, "2GB": 2e9, "3MBps": 3e6, "1MiB/s": 2**20, "1e9b/s": 125e6,
}  # fmt: skip
TIMES_S = {
    "90s": 90, "10m": 600, "10 MIN": 600, "1.5h": 5400, "1h30m": 5400, "1d": 86400, "1 day 2 hours": 93600,
    "500ms": 0.5, "90": 5400, "10:30": 630, "1:00:00": 3600, "48:00:00": 172800, "1-12": 129600, "1-00:30": 88200,
    "2-01:02:03": 176523,
}  # fmt: skip


def config_of(path: Path, content: bytes) -> RunConfig:
    path.write_bytes(content)
    return resolve([load_toml(path)]).config


def test_sizes() -> None:
    assert {text: parse_bytes(text) for text in SIZES} == SIZES


@pytest.mark.parametrize("text", RATES)
def test_a_rate_means_the_same_everywhere(text: str) -> None:
    emulate = resolve([nested_layer("script", {"emulate": {"link_bytes_per_s": text, "server_bytes_per_s": text}})])
    found = (emulate.config.emulate.link_bytes_per_s, *emulate.config.emulate.server_bytes_per_s)
    assert {parse_rate(text), *found, *FLAGS["--links"].read(text)} == {RATES[text]}


@pytest.mark.parametrize("text", ["250mb/s", "1gb", "250MB/S", "25GBPS", "1G", "1G/s", "Mb/s", "-1Mb/s"])
def test_a_rate_that_may_be_bits_or_bytes_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="such as 125MB/s or 1Gb/s"):
        resolve([nested_layer("script", {"emulate.link_bytes_per_s": text})])
    with pytest.raises(ConfigError, match="^cannot read rate"):
        FLAGS["--links"].read(text)


def test_times() -> None:
    assert {text: parse_seconds(text) for text in TIMES_S} == TIMES_S
    assert {text: CheckpointConfig(time_limit=text).time_limit_s for text in TIMES_S} == TIMES_S


@pytest.mark.parametrize(
    "text", ["", "G", "-1G", "1 lot", "1GG", "1,5G", "500Mb", "1 Gib", "9" * 5000], ids=lambda text: text[:9]
)
def test_an_invalid_size_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="^cannot read size"):
        parse_bytes(text)


@pytest.mark.parametrize("text", ["", "h", "-1h", "1h30", "1:2:3:4", "1-", "1 week", "9" * 5000], ids=lambda t: t[:9])
def test_an_invalid_time_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="^cannot read time"):
        parse_seconds(text)


def test_a_bare_interval_counts_batches() -> None:
    intervals = [CheckpointConfig(every=text) for text in ("500", "10m", "10:00")]
    assert [(each.every_steps, each.every_s) for each in intervals] == [(500, 0), (0, 600), (0, 600)]
    with pytest.raises(ConfigError, match="checkpoint.every"):
        CheckpointConfig(every="0")


def test_every_name_and_keyword_may_be_in_capitals() -> None:
    defaults = {name: json.loads(toml_literal(each.default)) for name, each in SETTINGS.items()}
    capitals = {name.upper(): value.upper() if isinstance(value, str) else value for name, value in defaults.items()}
    capitals |= {"CHECKPOINT.EVERY": "10min"}  # it keeps its spelling
    assert resolve([Layer(source="script", values=capitals)]).config == RunConfig()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    config = config_of(tmp_path / "run.toml", 'seed = 3\r\n[Log]\r\ndir = "größe"\r\n'.encode(encoding))
    assert (config.seed, config.log.dir) == (3, "größe")


def test_text_may_lack_its_quotes(tmp_path: Path) -> None:
    content = (
        b"[checkpoint]\nevery = 500\ntime_limit = 01:30:00\ndir = 2024-05-01\n[log]\nprometheus = 9400\ndir = 1.10"
    )
    config = config_of(tmp_path / "run.toml", content)
    assert config.checkpoint == CheckpointConfig(every="500", time_limit="01:30:00", dir="2024-05-01")
    assert (config.log.prometheus, config.log.dir) == ("9400", "1.10")


def test_the_path_of_the_file_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "run.toml").write_text("seed = 3")
    assert load_toml("~/run.toml").values == {"seed": 3}


def test_strings_and_comments_are_no_nesting_and_the_size_limit_is_inclusive(tmp_path: Path) -> None:
    text = "[{." * 20
    content = f'log.dir = "\\"{text}" # {text}\ntables.dir = \'{text}\'\nemulate.trace = """\n"{text}"""\n#'
    config = config_of(tmp_path / "run.toml", content.ljust(MAX_FILE_BYTES, ".").encode())
    assert (config.log.dir, config.tables.dir, config.emulate.trace) == (f'"{text}', text, f'"{text}')


EXCESSIVE = {
    "arrays": ("a = " + "[" * 5000 + "]" * 5000, "the limit of 8 levels"),
    "inline tables": ("a = " + "{a = " * 5000 + "1" + "}" * 5000, "the limit of 8 levels"),
    "dotted key": ("a." * 100_000 + "a = 1", "the limit of 8 levels"),
    "quoted key": ('"a" . ' * 3000 + "a = 1", "the limit of 8 levels"),
    "header and key": ("[a.a.a.a.a]\na.a.a.a.a = 1", "unknown"),
    "size": ("#" * (MAX_FILE_BYTES + 1), "the limit of 1 MiB"),
    "digits": ("seed = " + "9" * 5000, "digits"),
    "hexadecimal digits": ("seed = 0x" + "f" * 5000, "need an integer"),
    "float": ("log.progress_s = " + "9" * 400, "need seconds"),
    "bytes": (f"tables.memory_bytes = '{'9' * 400}G'", "need a size"),
    "interval": (f"checkpoint.every = '{'9' * 5000}'", "need a time"),
    "keyword": (f"sync_mode = '{'x' * 100_000}'", "need async, hybrid or sync"),
    "name": ("x" * 100_000 + " = 1", "unknown"),
    "name twice": (f"[{'x' * 100_000}]\n" * 2, "need TOML"),
    "quotes": ('"\\' * 100_000, "need TOML"),
    "zeros": ("\0" * 1000, "need TOML"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", EXCESSIVE)
def test_an_excessive_file_is_refused_in_one_line(
    tmp_path: Path, case: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path, (content, reason) = tmp_path / "run.toml", EXCESSIVE[case]
    path.write_text(content)
    assert main(["run", "--config", str(path), "--show-config"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert str(path) in line and reason in line and len(line) < 400 + len(str(path))


def test_settings_of_a_script_that_contain_themselves_are_refused() -> None:
    settings: dict[str, object] = {}
    settings["comm"] = settings
    with pytest.raises(ConfigError, match="'comm.comm' from the script: unknown"):
        resolve([nested_layer("script", settings)])
