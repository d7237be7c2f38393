"""The public interface of the hpcps that is imported, as plain data.

Run as a script with the path of docs/reference/api.md, it prints what a release pins, as JSON.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import inspect
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hpcps
import hpcps.errors
import hpcps.torch
from hpcps.cli.main import COMMANDS
from hpcps.cli.options import read_request
from hpcps.core.config import RunConfig
from hpcps.runtime.job import Job

ADAPTERS = {
    "hpcps.integrations.accelerate": ["Accelerator"],
    "hpcps.integrations.lightning": ["DDPStrategy"],
    "hpcps.integrations.transformers": ["Trainer"],
}
"""Pinned by name, because their frameworks decide most of their parameters."""
EXAMPLES = (
    "--server-num 2 --worker-num 3 --seed 7",
    "--heterogeneous",
    "--heterogeneous=on --no-heterogeneous",
    "--sync-mode hybrid --sync-group-size 2",
    "--sync_mode async",
    "--overlap 1",
    "--worker-endpoints a,b:2222 --server-endpoints c",
    "--precision bf16,fp16,fp32",
    "--emulate-speeds 3:2:1:1 --emulate-sample-s 0.001 --emulate-script 300:0=1",
    "--emulate-server-bytes-per-s 1e8",
    "--emulate-trace speeds.txt --comm-mode auto",
    "--heterogeneous --capacity-prior 3:2:1:1",
    "--compression a*=none,b*=fp32,c*=fp16,d*=bf16,e*=int8,f*=onebit,g*=topk:0.01,*=auto",
    "--log-dir logs --trace-at 10,20 --tensorboard scalars --prometheus 9100",
    "--checkpoint-dir saved --checkpoint-every 500 --replicas 1 --time-limit 2h --survive",
    "--checkpoint-every 10min --set checkpoint.keep=5 --set tables.memory_bytes=1GiB",
    "--ddp --loss mean --set partition.micro_batches=off --set comm.reduce=torch",
    "--sync-mode hybrid --local-steps 16 --set merge.outer_lr=0.7 --set merge.outer_momentum=0.9",
    "--optimizer-on servers --fault-tolerant --checkpoint-dir saved --set capacity.rebalance=off",
)
"""Command lines that use every flag that stands for a setting."""
EARLY_EXAMPLES = (
    "--log-dir logs --comm-mode rma",
    "--comm-mode p2p --set comm.shard_bytes=1MB --set staleness.decay=exponential",
    "--set window.quorum_frac=0.25 --set window.deadline=fixed --set guard.enabled=off",
    "--set capacity.follow=off --set partition.max_share=96 --set routing.servers=0:1 --set routing.move=off",
)


def parameters_of(function: Any) -> list[str]:
    """Such as ``["job", "*", "shuffle=True", "**options"]``."""
    signature = inspect.signature(function)
    bare = [each.replace(annotation=each.empty) for each in signature.parameters.values()]
    found = [str(each) for each in bare]
    keywords = [at for at, each in enumerate(bare) if each.kind is each.KEYWORD_ONLY]
    if keywords and not any(each.kind is each.VAR_POSITIONAL for each in bare):
        found.insert(keywords[0], "*")
    return found


def _members(name: str, kind: type) -> Iterator[tuple[str, list[str] | None]]:
    own = {member for base in kind.__mro__ if base.__module__.startswith("hpcps") for member in vars(base)}
    for member in sorted(own):
        if not member.startswith("_") or member in ("__len__", "__iter__", "__getitem__", "__enter__", "__exit__"):
            value = getattr(kind, member)
            yield f"{name}.{member}", parameters_of(value) if inspect.isroutine(value) else None


def public_names() -> dict[str, list[str] | None]:
    """Parameters by name; None for what is not called."""
    found = dict(_members("Job", Job))
    for module in (hpcps, hpcps.torch, importlib.import_module("hpcps.integrations.ddp")):
        for name in module.__all__:
            value, whole = getattr(module, name), f"{module.__name__}.{name}"
            found[whole] = parameters_of(value) if callable(value) else None
            if isinstance(value, type):
                found.update(_members(whole, value))
    return found


def _entries(reference: str) -> Iterator[tuple[str, str]]:
    """The entries of the API reference: the name as `public_names` has it, and the text."""
    owner = ""
    for level, title, text in re.findall(r"^(##+) (\S+)$(.*?)(?=^##|\Z)", reference, re.MULTILINE | re.DOTALL):
        if level == "##":
            owner = re.sub(r"^ht\.", "hpcps.torch.", title)
            yield owner, text
        else:
            yield f"{owner}.{title.rpartition('.')[2]}", text


def documented_names(reference: str) -> dict[str, list[str] | None]:
    """Those of `public_names` that the API reference has, with the special methods of its classes."""
    documented = {name for name, _ in _entries(reference)}
    names = public_names()
    adapters = {f"{module}.{name}" for module, classes in ADAPTERS.items() for name in classes}
    if unknown := documented - {*names, *adapters, "Job", "hpcps.errors", "hpcps.integrations"}:
        raise LookupError(f"cannot pin {', '.join(sorted(unknown))}: run make docs, or add the module to public_names")
    return {name: each for name, each in names.items() if re.sub(r"\.__\w+__$", "", name) in documented}


def documented_attributes(reference: str) -> dict[str, list[str]]:
    """The attributes of instances that the API reference lists, by class."""
    lists = {name: text.partition("\nAttributes:\n\n")[2].partition("\n\n")[0] for name, text in _entries(reference)}
    return {name: re.findall(r"^- `(\w+)`", items, re.MULTILINE) for name, items in lists.items() if items}


def parsers() -> Iterator[tuple[str, argparse.ArgumentParser]]:
    for command in COMMANDS:
        parser = importlib.import_module(f"hpcps.cli.{command}").make_parser()
        yield command, parser
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                yield from ((f"{command} {name}", each) for name, each in action.choices.items())


def flags() -> dict[str, list[str]]:
    """By command; a flag that takes a value ends in ``=``."""
    return {
        command: sorted(flag + "=" * (each.nargs != 0) for each in parser._actions for flag in each.option_strings)
        for command, parser in parsers()
    }


def values_of(config: RunConfig) -> dict[str, Any]:
    """By dotted name, as JSON has them."""
    found = {}
    for name, value in json.loads(json.dumps(dataclasses.asdict(config))).items():
        found |= {f"{name}.{leaf}": each for leaf, each in value.items()} if isinstance(value, dict) else {name: value}
    return found


def effect_of(line: str) -> dict[str, Any]:
    """The settings that a command line of ``hpcps run`` gives."""
    resolved = read_request(dict(parsers())["run"], line.split(), {}).resolved
    values = values_of(resolved.config)
    return {name: values[name] for name, source in resolved.sources.items() if source == "command line"}


if __name__ == "__main__":
    api = Path(sys.argv[1]).read_text(encoding="utf-8")
    sections = {
        "names": documented_names(api),
        "flags": flags(),
        "settings": values_of(RunConfig()),
        "command_lines": {line: effect_of(line) for line in (*EXAMPLES, *EARLY_EXAMPLES)},
        "attributes": documented_attributes(api),
        "modules": {"hpcps.errors": hpcps.errors.__all__, **ADAPTERS},
    }
    blocks = (
        f' "{title}": {{\n'
        + ",\n".join(f"  {json.dumps(key)}: {json.dumps(each)}" for key, each in rows.items())
        + "\n }"
        for title, rows in sections.items()
    )
    print("{\n" + ",\n".join(blocks) + "\n}")
