"""Settings: precedence, parsing, errors, and the printed form."""

from __future__ import annotations

import math
import pickle
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.core.config import CompressionConfig, GroupingConfig, PartitionConfig, RunConfig, WindowConfig
from hpcps.core.settings import (
    DERIVED_DEFAULTS,
    SETTINGS,
    Layer,
    changed,
    file_layers,
    load_toml,
    nested_layer,
    parse_assignment,
    resolve,
    show,
)
from hpcps.errors import ConfigError


def layer(source: str = "command line", **values: object) -> Layer:
    """A layer; a double underscore in a name stands for the dot."""
    return Layer(source=source, values={name.replace("__", "."): value for name, value in values.items()})


def value_of(config: RunConfig, name: str) -> object:
    value: object = config
    for part in name.split("."):
        value = getattr(value, part)
    return value


def test_no_layers_give_the_defaults() -> None:
    resolved = resolve([])
    assert resolved.config == RunConfig()
    assert set(resolved.sources.values()) == {"default"}
    assert list(resolved.sources) == list(SETTINGS)


def test_later_layers_win_setting_by_setting() -> None:
    resolved = resolve(
        [
            layer("script", seed=1, server_num=2, comm__mode="auto", comm__max_inflight_pushes=4),
            layer("file run.toml", seed=2, comm__mode="messages"),
            layer("command line", seed="3"),
        ]
    )
    expected = {
        "seed": (3, "command line"),
        "server_num": (2, "script"),
        "comm.mode": ("messages", "file run.toml"),
        "comm.max_inflight_pushes": (4, "script"),
        "comm.shard_bytes": (0, "default"),
    }
    got = {name: (value_of(resolved.config, name), resolved.sources[name]) for name in expected}
    assert got == expected


GOOD = [
    ("heterogeneous", "on", True),
    ("heterogeneous", "TRUE", True),
    ("heterogeneous", "yes", True),
    ("heterogeneous", "off", False),
    ("heterogeneous", "false", False),
    ("heterogeneous", "no", False),
    ("heterogeneous", True, True),
    ("seed", "7", 7),
    ("seed", 7, 7),
    ("staleness.rate", "2.5", 2.5),
    ("staleness.rate", 2, 2.0),
    ("comm.shard_bytes", "4MiB", 4194304),
    ("comm.shard_bytes", "2 KiB", 2048),
    ("comm.shard_bytes", "4096", 4096),
    ("comm.shard_bytes", 4096, 4096),
    ("capacity.prior", "3:2:1:1", (3.0, 2.0, 1.0, 1.0)),
    ("capacity.prior", "3,2, 1,1", (3.0, 2.0, 1.0, 1.0)),
    ("capacity.prior", "3", (3.0,)),
    ("capacity.prior", "", ()),
    ("capacity.prior", [3, 2.5], (3.0, 2.5)),
    ("worker_endpoints", "a:1, b:2", ("a:1", "b:2")),
    ("worker_endpoints", ["a", "b"], ("a", "b")),
    ("worker_endpoints", "", ()),
    ("worker_endpoints", "gpu[01-02,07].example:1,b", ("gpu01.example:1", "gpu02.example:1", "gpu07.example:1", "b")),
    ("server_endpoints", ["cpu[1-2]"], ("cpu1", "cpu2")),
    ("compression.rules", "embedding.*=fp16, *=auto", ("embedding.*=fp16", "*=auto")),
    ("compression.rules", [], ()),
    ("compression.auto_codecs", "none,int8", ("none", "int8")),
    ("compression.error_feedback", "off", False),
    ("log.dir", "", ""),
    ("log.dir", "Runs/A", "Runs/A"),
    ("capacity.prior", 3, (3.0,)),
    ("log.trace_at", 100, (100,)),
    ("tables.memory_bytes", "64G", 64 << 30),
    ("tables.memory_bytes", 64e9, 64 * 10**9),
    ("emulate.link_bytes_per_s", "125MB/s", 125e6),
    ("emulate.server_bytes_per_s", "1GiB/s:25e6", (2.0**30, 25e6)),
    ("comm.deadline_s", "90", 90.0),
    ("comm.deadline_s", "1h30m", 5400.0),
    ("comm.deadline_s", "1:00:00", 3600.0),
    ("checkpoint.every", 500, "500"),
    ("checkpoint.time_limit", "UNLIMITED", ""),
    ("checkpoint.time_limit", 0, ""),
    ("overlap", "On", 1),
    ("overlap", False, 0),
    ("compression.responses", False, "off"),
    ("precision", "BF16, Fp32", ("bf16", "fp32")),
    ("log.dir", Path("runs/1"), "runs/1"),
]


@pytest.mark.parametrize(("name", "value", "expected"), GOOD)
def test_values_are_read_by_the_type_of_their_setting(name: str, value: object, expected: object) -> None:
    got = value_of(resolve([Layer(source="script", values={name: value})]).config, name)
    assert got == expected
    assert type(got) is type(expected)


HOSTS = "need host names without spaces, separated by commas, with ascending ranges"
NUMBERS = "need a number, with a decimal point as in 1.5"
BAD = [
    ("heterogeneous", "maybe", "need on or off"),
    ("heterogeneous", 2, "need on or off"),
    ("seed", "two", "need an integer"),
    ("seed", 2.0, "need an integer"),
    ("seed", True, "need an integer"),
    ("seed", None, "need an integer"),
    ("seed", -1, "need an integer (0 or more)"),
    ("seed", 2**128, "need an integer"),
    ("merge.outer_momentum", "1", f"{NUMBERS} (0 to below 1)"),
    ("window.mad_k", "fast", NUMBERS),
    ("window.mad_k", "nan", NUMBERS),
    ("window.mad_k", True, NUMBERS),
    ("comm.shard_bytes", "4 parsecs", "need a size"),
    ("checkpoint.every", True, "need a string"),
    ("comm.deadline_s", "1 fortnight", "need seconds, or a time with a unit"),
    ("comm.mode", 3, "need auto, messages, p2p or rma"),
    ("capacity.prior", "3::1", NUMBERS),
    ("capacity.prior", True, NUMBERS),
    ("capacity.prior", ["inf"], NUMBERS),
    ("capacity.prior", "3:1:", NUMBERS),
    ("capacity.prior", "3:0", f"{NUMBERS} (above 0) for each entry"),
    ("worker_endpoints", "a,,b", HOSTS),
    ("worker_endpoints", "a:1;b:1", HOSTS),
    ("server_endpoints", "a, b c", HOSTS),
    ("worker_endpoints", "gpu[4-1]", HOSTS),
    ("worker_endpoints", [1], HOSTS),
]


@pytest.mark.parametrize(("name", "value", "need"), BAD)
def test_a_wrong_type_is_refused(name: str, value: object, need: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve([Layer(source="file run.toml", values={name: value})])
    text = str(caught.value)
    assert text.startswith(f"cannot accept {name} from the file run.toml: got {value!r}, {need}")
    assert f"write for example {name}=" in text


UNKNOWN = [
    ("sync_mod", "unknown, nearest is 'sync_mode'; write sync_mode"),
    ("routing.migrat", "unknown, nearest is 'routing.migrate'; write routing.migrate"),
    ("com.shard_bytes", "unknown, nearest is 'comm.shard_bytes'; write comm.shard_bytes"),
    ("quorum_frac", "unknown, nearest is 'window.quorum_frac'; write window.quorum_frac"),
    ("quorum_fraction", "unknown, nearest is 'window.quorum_frac'; write window.quorum_frac"),
    ("comm.seed", "unknown, nearest is 'seed'; write seed"),
    ("data", "it is a section, need one setting; set one of data.prefetch_steps, data.lease_steps, data.buffers"),
    (
        "merge.xyzzy",
        "unknown, and no similar name exists; set one of merge.max_delay_frac, merge.floor, merge.outer_lr,"
        " merge.outer_momentum",
    ),
    ("xyzzy", "unknown, and no similar name exists; list all with hpcps run --show-config"),
]


@pytest.mark.parametrize(("name", "text"), UNKNOWN)
def test_an_unknown_name_is_refused_with_the_nearest(name: str, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve([Layer(source="script", values={name: 1})])
    assert str(caught.value) == f"cannot accept setting {name!r} from the script: {text}"


def test_a_value_out_of_range_names_its_source() -> None:
    layers = [layer("script", partition__min_batch_size=5), layer("file run.toml", partition__max_batch_size=3)]
    with pytest.raises(ConfigError) as caught:
        resolve(layers)
    assert str(caught.value) == (
        "cannot accept partition.max_batch_size: got 3, need 0 or at least partition.min_batch_size = 5; raise it"
        " (partition.min_batch_size is set by the script, partition.max_batch_size is set by the file run.toml)"
    )


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"comm.heartbeat_timeout_s": "x"}, "^cannot accept comm.heartbeat_timeout_s from the script: got 'x'"),
        ({"comm.heartbeat_timeout_s": 0}, r"from the script: got 0, need .*\(above 0\); write for example .*=6.0$"),
        ({"log.dir": True}, "from the script: got True, need a string; put it in quotes"),
        ({"window.mad_k": 2}, r"set window.deadline=mad \(window.mad_k is set by the script\)"),
        ({"merge": 1}, "it is a section, need one setting; set one of merge."),
        ({"ddp": True, "overlap": 1}, r"^cannot accept overlap: .*\(overlap is set by the script\)"),
    ],
)
def test_errors_name_the_setting_and_its_source(values: dict[str, object], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        resolve([layer("script", **values)])


COMPRESSION = [
    ({"rules": ("=fp16",)}, "cannot accept compression.rules: got '=fp16', need PATTERN=CODEC"),
    ({"rules": ("*=ftp16",)}, "cannot accept compression.rules: cannot read codec 'ftp16': need one of none"),
    ({"rules": ("*=atuo",)}, "write for example topk:0.01 or auto"),
    ({"rules": ("*=zzz",)}, "cannot accept compression.rules: cannot read codec 'zzz': need one of none, fp32"),
    ({"rules": ("*=fp16:2",)}, "cannot accept compression.rules: cannot use codec fp16 with fraction 2"),
    ({"rules": ("*=topk:2",)}, "cannot accept compression.rules: cannot use codec topk with fraction 2"),
    ({"auto_codecs": ("fp16",)}, "cannot accept compression.auto_codecs: got ('fp16',), need none among them"),
    ({"auto_codecs": ("none", "auto")}, "cannot accept compression.auto_codecs: cannot read codec 'auto'"),
    ({"auto_codecs": ("none", "topk", "topk:0.01")}, "need each codec once; leave one out"),
    (
        {"min_gain_frac": 1.0},
        "compression.min_gain_frac: got 1.0, need a number, with a decimal point as in 1.5 (0 to below 1)",
    ),
    (
        {"switch_gain_frac": -0.1},
        "compression.switch_gain_frac: got -0.1, need a number, with a decimal point as in 1.5 (0 to below 1)",
    ),
    ({"max_error": -1.0}, "compression.max_error: got -1.0, need a number, with a decimal point as in 1.5 (0 or more)"),
]


@pytest.mark.parametrize(("values", "text"), COMPRESSION)
def test_wrong_compression_is_refused(values: dict[str, object], text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        CompressionConfig(**values)
    assert text in str(caught.value)


def test_rules_of_compression_are_read_into_one_spelling() -> None:
    config = CompressionConfig(rules=("a=b.*= TopK", "*=AUTO"))
    assert config.parsed_rules() == (("a=b.*", "topk:0.01"), ("*", "auto"))


def test_sections_may_be_mappings_or_config_values() -> None:
    made = nested_layer("script", {"seed": 4, "comm": {"mode": "messages"}, "window": WindowConfig(fixed_s=2.0)})
    config = resolve([made]).config
    assert (config.seed, config.comm.mode, config.window) == (4, "messages", WindowConfig(fixed_s=2.0))


def test_toml_tables_are_sections(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(
        'seed = 5\nheterogeneous = true\n[comm]\nshard_bytes = "1MiB"\n[emulate]\nspeeds = [3, 2, 1]\n'
        '[compression]\nrules = ["[abc]*=fp16", "*=auto"]\n'
    )
    resolved = resolve([load_toml(path)])
    assert (resolved.config.seed, resolved.config.heterogeneous) == (5, True)
    assert resolved.config.comm.shard_bytes == 1048576
    assert resolved.config.emulate.speeds == (3.0, 2.0, 1.0)
    assert resolved.config.compression.rules == ("[abc]*=fp16", "*=auto")
    assert resolved.sources["comm.shard_bytes"] == f"file {path}"


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (None, "No such file or directory; correct its path"),
        (b"seed = = 2", "need TOML, correct it"),
        (b"log.dir = '\xff'", "need TOML, correct it"),
    ],
)
def test_a_file_that_cannot_be_read_is_an_error(tmp_path: Path, content: bytes | None, text: str) -> None:
    path = tmp_path / "run.toml"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        load_toml(path)
    assert str(caught.value).startswith(f"cannot read settings file '{path}': ")
    assert str(caught.value).endswith(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("comm.mode=auto", ("comm.mode", "auto")),
        ("server-num = 2", ("server_num", "2")),
        ("log.dir=a=b", ("log.dir", "a=b")),
        ("capacity.prior=", ("capacity.prior", "")),
    ],
)
def test_assignments_split_at_the_first_equals_sign(text: str, expected: tuple[str, str]) -> None:
    assert parse_assignment(text) == expected


@pytest.mark.parametrize("text", ["comm.mode", "=auto", " = 3", ""])
def test_an_assignment_needs_a_name_and_an_equals_sign(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^cannot read assignment .*: need name=value; write for example"):
        parse_assignment(text)


def test_every_setting_has_a_line_of_documentation() -> None:
    assert [name for name, each in SETTINGS.items() if not each.doc] == []
    assert (
        SETTINGS["comm.max_inflight_pushes"].doc == "pushes per worker that a server receives concurrently (at least 2)"
    )


def test_show_prints_value_and_source_of_each_setting() -> None:
    resolved = resolve([layer(comm__shard_bytes="1MiB", emulate__speeds="2:1", heterogeneous="on", log__dir='a"b')])
    lines = dict(line.split(" = ", 1) for line in show(resolved).splitlines())
    assert list(lines) == list(SETTINGS)
    parts = {name: tuple(part.strip() for part in text.split("  # ")) for name, text in lines.items()}
    assert parts["comm.shard_bytes"] == ("1048576", "command line")
    assert parts["emulate.speeds"] == ("[2.0, 1.0]", "command line")
    assert parts["heterogeneous"] == ("true", "command line")
    assert parts["log.dir"] == ('"a\\"b"', "command line")
    assert parts["comm.mode"] == ('"auto"', "default")


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 2**62),
    speeds=st.lists(st.floats(1e-300, 1e300), max_size=4),
    text=st.text(st.characters(exclude_categories=["Cs"]), max_size=8),
    rate=st.floats(1e-12, 1e12),
    heterogeneous=st.booleans(),
)
def test_the_output_of_show_is_valid_toml(
    tmp_path_factory: pytest.TempPathFactory,
    seed: int,
    speeds: list[float],
    text: str,
    rate: float,
    heterogeneous: bool,
) -> None:
    values = {"seed": seed, "emulate.speeds": speeds, "log.dir": text, "staleness.rate": rate}
    resolved = resolve([Layer(source="file\nx", values={**values, "heterogeneous": heterogeneous})])
    path = tmp_path_factory.getbasetemp() / "shown.toml"
    path.write_text(show(resolved), encoding="utf-8")
    assert resolve([load_toml(path)]).config == resolved.config
    assert resolved.config.replace(seed=0) != resolved.config or seed == 0


def test_a_given_file_overrides_that_of_the_environment(tmp_path: Path) -> None:
    for name, seed in (("a.toml", 1), ("b.toml", 2)):
        (tmp_path / name).write_text(f"seed = {seed}\n")
    environ = {"HPCPS_CONFIG": str(tmp_path / "b.toml")}
    chosen = [file_layers(str(tmp_path / "a.toml"), environ), file_layers(None, environ), file_layers(None, {})]
    assert [[dict(found.values) for found in layers] for layers in chosen] == [[{"seed": 1}], [{"seed": 2}], []]


CONTEXTS = [
    {},
    {"sync_mode": "hybrid"},
    {"sync_mode": "async", "window.deadline": "mad"},
    {"sync_mode": "hybrid", "ddp": True},
    {"sync_mode": "hybrid", "local_steps": "off", "staleness.pull_wait_frac": 2},
    {"compression.rules": "auto", "checkpoint.dir": "saved", "fault_tolerant": True},
]


@pytest.mark.parametrize("context", CONTEXTS, ids=str)
def test_naming_a_default_changes_nothing(context: dict[str, object]) -> None:
    base = Layer(source="script", values=context)
    expected = resolve([base])
    for name in SETTINGS.keys() - context.keys():
        default = value_of(expected.config, name)
        assert default == SETTINGS[name].default or name in DERIVED_DEFAULTS
        named = resolve([base, Layer(source="command line", values={name: default})])
        assert named.config == expected.config, name
        assert changed(named).keys() == changed(expected).keys(), name  # what the ranks compare at the start


@settings(deadline=None, derandomize=True, max_examples=30)
@given(context=st.sampled_from(CONTEXTS), names=st.sets(st.sampled_from(sorted(SETTINGS)), min_size=2))
def test_naming_several_defaults_changes_nothing(context: dict[str, object], names: set[str]) -> None:
    expected = resolve([Layer(source="script", values=context)]).config
    values = context | {name: value_of(expected, name) for name in names}
    assert resolve([Layer(source="script", values=values)]).config == expected


def test_the_derived_defaults_of_no_settings_are_those_of_the_fields() -> None:
    assert changed(resolve([])) == {}


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "off"),
        ({"sync_mode": "async"}, "off"),
        ({"sync_mode": "hybrid"}, "auto"),
        ({"sync_mode": "hybrid", "staleness.bound": 1}, "auto"),
        ({"sync_mode": "hybrid", "staleness.pull_wait_s": 0, "local_steps": 16}, "16"),
        ({"sync_mode": "hybrid", "local_steps": " AUTO"}, "auto"),
        ({"sync_mode": "hybrid", "local_steps": 0}, "off"),
        ({"sync_mode": "hybrid", "local_steps": False}, "off"),
    ],
)
def test_hybrid_mode_defaults_to_local_steps(values, expected):
    assert resolve([Layer(source="script", values=values)]).config.local_steps == expected


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"local_steps": 8}, "add --sync-mode hybrid"),
        ({"sync_mode": "hybrid", "local_steps": "-1"}, "need auto, off or 1 to"),
        ({"sync_mode": "hybrid", "local_steps": 2.5}, "need auto, off or 1 to"),
        ({"merge.max_delay_frac": 2}, "0 to 1"),
        ({"merge.outer_lr": 0}, "above 0"),
        ({"merge.outer_momentum": 1}, "0 to below 1"),
    ],
)
def test_bad_settings_of_local_steps_are_refused(values, message):
    with pytest.raises(ConfigError, match=message):
        resolve([Layer(source="script", values=values)])


@pytest.mark.parametrize(("given", "expected"), [(4, "4"), (np.int64(8), "8"), (0, "off"), (True, "auto")])
def test_a_constructor_takes_a_number_of_local_steps(given, expected):
    assert RunConfig(sync_mode="hybrid", local_steps=given).local_steps == expected
    with pytest.raises(ConfigError, match="need auto, off or 1 to"):
        RunConfig(sync_mode="hybrid", local_steps=2.5)


def test_a_constructor_and_replace_read_and_check_values() -> None:
    assert GroupingConfig(hold_steps=np.int64(3), margin_frac=np.float32(0.5)) == GroupingConfig().replace(
        hold_steps="3", margin_frac=0.5
    )
    assert RunConfig(overlap=True, seed=2**100).overlap == 1
    for wrong in ({"overlap": 2}, {"seed": math.nan}, {"server_num": 0.5}, {"precision": 3}):
        for make in (RunConfig, RunConfig().replace):
            with pytest.raises(ConfigError, match=f"cannot accept {next(iter(wrong))}: got"):
                make(**wrong)


def test_a_section_survives_pickling() -> None:
    config = RunConfig(fault_tolerant=True, partition=PartitionConfig(min_batch_size=2))
    assert pickle.loads(pickle.dumps(config)) == config


@pytest.mark.parametrize(
    ("given", "floor"),
    [
        ({}, 1.8),
        ({"local_steps": 8}, 1.8),
        ({"local_steps": 7}, 0),
        ({"local_steps": 2, "merge": {"floor": 1.5}}, 1.5),
        ({"sync_mode": "async", "local_steps": 16}, 0),
        ({"merge": {"outer_lr": 0.7}}, 0),
        ({"merge": {"outer_momentum": 0.9}}, 0),
    ],
)
def test_the_floor_is_the_default_only_where_it_was_measured(given, floor) -> None:
    assert resolve([nested_layer("test", {"sync_mode": "hybrid"} | given)]).config.merge.floor == floor
