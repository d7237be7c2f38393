"""Messages, help and the manual use the field's words, not a dialect of this project."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BATCH = r"(?:micro-)?batch(?:es)?"
DIALECT = {
    "equal batch sizes": (
        r"(?:stay(?:s|ed)?|remains?|becomes?|kept|(?:batches|sizes) (?:are|were)) even"
        r"(?! (?:if|when|though|with|without|after|more|less|larger|smaller)\b)|even (?:batches|batch sizes|sizes)"
    ),
    "assigned": rf"dealt(?! with\b)|dealer|deal(?:s|ing)? (?:out |the |whole )*{BATCH}",
    "reassigned": r"micro-batch(?:es)? (?:stays?(?=[.,:;]|$)|(?:(?:is|are|do|not|cannot|be) )*move[sd]?)"
    r"|mov(?:es?|ing) (?:whole )?micro-batches",
    "the initial check, or a measurement": r"(?<!\bas )trials?(?! and error)",
    "split": rf"cut(?:s|ting)? (?:(?:an?|the|its|each|every|only|global|local) )*{BATCH}(?! size)"
    rf"|{BATCH} (?:(?:is|are|was|were|not|never|can|cannot|be|then) )+cut(?! short| off)",
    "local batch size": r"(?:worker's|workers'|rank's) shares?(?! of\b)",
}
"""What to write instead, and the pattern of the dialect."""


def dialect_in(text: str) -> list[str]:
    """Describe each use of the dialect. Parts of identifiers and paths do not count."""
    text = " ".join(text.split())
    return [
        f"{found[0]!r} in {text[max(0, found.start() - 30) : found.end() + 30]!r}: write {plain!r}"
        for plain, pattern in DIALECT.items()
        for found in re.finditer(rf"(?<![\w/.])(?:{pattern})(?![\w/]|\.\w)", text, re.IGNORECASE)
    ]


def messages(node: ast.AST) -> Iterator[ast.Constant]:
    """Yield the string literals, without keys and docstrings. Public docstrings are checked in the API reference."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
        yield node
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from messages(child)


def test_messages_use_plain_words() -> None:
    sources = sorted((ROOT / "hpcps").rglob("*.py"))
    assert sources
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {each}"
        for path in sources
        for node in messages(ast.parse(path.read_bytes()))
        for each in dialect_in(str(node.value))
    ]
    assert not found, "\n".join(found)


def test_pages_use_plain_words() -> None:
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    found = [f"{path.relative_to(ROOT)}: {each}" for path in pages for each in dialect_in(path.read_text("utf-8"))]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("dialect", "plain"),
    [
        ("GRPO stays\neven.", "the file stays even if the job fails"),
        ("its batches were even", "the batches are even larger"),
        ("samples are dealt to workers", "errors are dealt with later"),
        ("micro-batches stay: it logs", "micro-batches stay in memory"),
        ("it moves whole micro-batches", "shards move between servers"),
        ("after the trial.", "`worker/path_trials.py` and `trial.py`"),
        ("it has trials", "import probe as trial; trial.run()"),
        ("it cuts each global batch", "int8 cuts the traffic"),
        ("batches are not cut", "the last batch is cut short"),
        ("a worker's share grows", "the workers share a host"),
    ],
)
def test_only_the_dialect_is_found(dialect: str, plain: str) -> None:
    assert dialect_in(dialect)
    assert not dialect_in(plain)


def test_formatted_strings_count_but_keys_and_docstrings_do_not() -> None:
    tree = ast.parse('"""The trial."""\nwarn(f"{name} stays" " even", key="trial")')
    assert [node.value for node in messages(tree)] == [" stays even"]
