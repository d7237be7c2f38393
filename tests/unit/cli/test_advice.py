"""Advice can be followed: the parser accepts every value that a message or ``--help`` suggests."""

from __future__ import annotations

import argparse
import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import hpcps
from hpcps.cli.main import COMMANDS
from hpcps.cli.options import read_request
from hpcps.core.settings import SETTINGS, Layer, resolve
from hpcps.core.units import parse_bytes, parse_rate, parse_seconds
from hpcps.errors import ConfigError

PARSERS = {command: importlib.import_module(f"hpcps.cli.{command}").make_parser() for command in COMMANDS}
WRONG = ({}, "nonsense", "", "-5", "0", "1", "7", "1e30", "-5:-5", "*=ftp16", "*=topk:2", "none,itn8", "none,zzz")
"""Between them, these fail each check of a single setting."""
SECTIONS = "|".join({name.partition(".")[0] for name in SETTINGS if "." in name})
VALUE = r"'?([^\s;'()]*[^\s;:,.'()])"


def refusal(name: str, value: object) -> str:
    """The message that refuses a value; empty if it is accepted."""
    try:
        resolve([Layer(source="script", values={name: value})])
    except ConfigError as error:
        return str(error)
    return ""


def flag_refusal(command: str, flag: str, value: str) -> str:
    parser = PARSERS[command]
    try:
        if "--set" in parser._option_string_actions:
            read_request(parser, [f"{flag}={value}"], {})
        else:
            parser._get_values(parser._option_string_actions[flag], [value])
    except (ConfigError, argparse.ArgumentError, SystemExit) as error:
        return str(error)
    return ""


def in_place(name: str, value: str) -> str:
    """Advice about one codec replaces that codec in its list."""
    if name == "compression.rules" and "=" not in value:
        return f"*={value}"
    return f"none,{value}" if name == "compression.auto_codecs" and "none" not in value else value


def examples_in(text: str) -> list[str]:
    """The values after "such as" and "for example", such as 90s, 10min or 2h."""
    lists = re.findall(r"(?:such as|for example|\btry|; write(?! for example)) (\S+(?:(?:(?<=,)| or) \d\S*)*)", text)
    return [value.rstrip(",;") for each in lists for value in re.split(r",? or |, ", each)]


def choices_in(text: str) -> list[str]:
    """The words of "a, b or c"."""
    lists = re.findall(r"(?:^|need |: )(\w+(?:, \w+)*(?:,? or \w+)+)(?=;|$| \(| for )", text)
    lists += re.findall(r"one of (\w+(?:, \w+)+)", text)
    return [word for each in lists for word in re.split(r",? or |, ", each) if word != "more"]


def strings_of_the_source() -> Iterator[str]:
    """Without docstrings; a formatted field is written ``{}``."""
    for path in sorted(Path(hpcps.__file__).parent.rglob("*.py")):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        skipped = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        skipped |= {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        for node in (node for node in nodes if id(node) not in skipped):
            if isinstance(node, ast.JoinedStr):
                yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


@pytest.fixture(scope="module")
def messages() -> list[str]:
    return [text for text in strings_of_the_source() if " " in text]


def test_advice_is_found_in_its_usual_forms() -> None:
    assert examples_in("a time such as 90s, 10min or 2h, or batches such as 500") == ["90s", "10min", "2h", "500"]
    assert examples_in("need above 0; try 0.1 (x is set)") + examples_in("; write 3:2:1:1") == ["0.1", "3:2:1:1"]
    assert choices_in("got 'x', need mean, first or none; choose") == ["mean", "first", "none"]
    assert choices_in("need 0 or more; raise it") == ["0"]


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
def test_what_a_refusal_suggests_is_accepted(name: str) -> None:
    texts = {refusal(name, value).partition(", n")[2] for value in WRONG}  # from "need" or "nearest" on
    advice = {value for text in texts for value in examples_in(text) + choices_in(f"n{text}")}
    assert any(value.startswith(f"{name}=") for value in advice) or SETTINGS[name].default == ""
    values = {in_place(name, value.removeprefix(f"{name}=")) for value in advice}
    assert "" not in values
    assert [text for value in values if (text := refusal(name, value))] == []


def test_what_the_description_of_a_setting_suggests_is_accepted() -> None:
    advice = set()
    for row in SETTINGS.values():
        described = re.findall(r"(?:^|; )(\w+)(?: \(default\))?: ", row.doc)
        cases = [value for value in described if value not in ("interval", "empty")]
        choices = [value for value in choices_in(row.doc) if not value.isupper()]
        advice |= {(row.name, in_place(row.name, value)) for value in (*examples_in(row.doc), *cases, *choices)}
        advice |= {(row.name, "")} if "empty: " in row.doc else set()
    assert {("comm.mode", "rma"), ("tables.memory_bytes", "64GB"), ("log.level", "debug")} <= advice
    assert [text for name, value in sorted(advice) if (text := refusal(name, value))] == []


def test_what_help_suggests_is_accepted() -> None:
    advice = set()
    for command, parser in PARSERS.items():
        for action in (each for each in parser._actions if each.option_strings and each.nargs != 0):
            flag = action.option_strings[-1]
            shown = str(action.metavar or "").removesuffix(",...").replace("[on|off]", "on|off")
            values = [*(action.choices or ()), *(shown.split("|") if shown == shown.lower() else ())]
            values += examples_in(action.help or "")
            advice |= {(command, flag, value.removeprefix(f"{flag}=")) for value in values if value}
    assert {("run", "--set", "comm.mode=rma"), ("launch", "--time-limit", "2h")} <= advice
    assert [text for each in sorted(advice) if (text := flag_refusal(*each))] == []


@pytest.mark.slow
def test_assignments_in_messages_are_accepted(messages: list[str]) -> None:
    patterns = (rf"\b((?:{SECTIONS})\.\w+)={VALUE}", rf"\bset ((?:{SECTIONS})\.\w+) to {VALUE}")
    patterns += (rf"\bset ((?:{SECTIONS})\.\w+) (\w+)$",)
    advice = {pair for text in messages for pattern in patterns for pair in re.findall(pattern, text)}
    assert {("grouping.regroup", "false"), ("comm.mode", "messages"), ("compression.where", "auto")} <= advice
    assert [text for name, value in sorted(advice) if "{}" not in value and (text := refusal(name, value))] == []


@pytest.mark.slow
def test_settings_that_messages_name_exist(messages: list[str]) -> None:
    pattern = rf"\b(?:set|raise|lower|change|turn off|or|and) ((?:{SECTIONS})\.\w+)(?![\w(])"
    named = {name for text in messages for name in re.findall(pattern, text)}
    assert "comm.deadline_s" in named
    assert named - SETTINGS.keys() == set()


@pytest.mark.slow
def test_flags_in_messages_are_accepted(messages: list[str]) -> None:
    prose = {"and", "or", "if", "to", "that", "with", "for", "but", "is", "has", "instead"}
    pattern = rf"\b(?:pass|use|try|write|with|as|at) (--[a-z-]+)[ =]{VALUE}"
    known = PARSERS["launch"]._option_string_actions
    advice = {
        (flag, value)
        for text in messages
        for flag, value in re.findall(pattern, text)
        if flag in known and value not in prose and value == value.lower() and "{}" not in value
    }
    assert {("--compression", "*=auto"), ("--overlap", "1"), ("--heterogeneous", "off")} <= advice
    assert [text for each in sorted(advice) if (text := flag_refusal("launch", *each))] == []


def test_the_examples_of_the_parsers_are_accepted() -> None:
    def launch(flag: str) -> object:
        return lambda text: read_request(PARSERS["launch"], [flag, text], {})

    for parse in (parse_bytes, parse_rate, parse_seconds, *map(launch, ("--set", "-n", "--restarts"))):
        with pytest.raises(ConfigError) as caught:
            parse("?")
        assert parse(str(caught.value).partition("write for example ")[2])
