"""The choice of cases of slow tests (see pairs.py), and fixtures for all suites."""

from __future__ import annotations

import gc
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator

import pytest
from pairs import cover_pairs, option_values
from soak import SOAK


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-case", action="store_true", help="run only one case of each slow test, as CI does")


@pytest.hookimpl(trylast=True)  # after -k and -m
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if SOAK:
        return
    functions = defaultdict(list)
    for item in items:
        if item.get_closest_marker("slow") and hasattr(item, "callspec"):
            functions[item.nodeid.partition("[")[0]].append(item)
    dropped = set()
    for cases in functions.values():
        # the last, because lists of values tend to begin with the trivial one
        kept = [-1] if config.getoption("one_case") else cover_pairs([option_values(case) for case in cases])
        dropped |= set(cases) - {cases[index] for index in kept}
    config.hook.pytest_deselected(items=list(dropped))
    items[:] = [item for item in items if item not in dropped]


def _force_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    from hpcps.engine.update import site as update_site

    place = update_site.place_optimizer
    monkeypatch.setattr(
        update_site, "place_optimizer", lambda config, facts: place(config.replace(optimizer_on="servers"), facts)
    )


@pytest.fixture
def on_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs of this process run as with ``optimizer_on=servers``: for tests of the server-side optimizer."""
    _force_servers(monkeypatch)


@pytest.fixture(params=["auto", pytest.param("servers", marks=pytest.mark.slow)])
def both_places(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """For tests of what holds wherever the optimizer runs."""
    if request.param == "servers":
        _force_servers(monkeypatch)
    return request.param


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collecting tests is mostly importing libraries, which leaves little garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """All that is loaded by now stays, and need not be scanned repeatedly by the garbage collector."""
    gc.freeze()


@pytest.fixture(autouse=True)
def _own_compiler() -> Iterator[None]:
    """Step timing reads the compiler's state, which one test's ``torch.compile`` must not leave to the next."""
    yield
    if "torch._dynamo.eval_frame" in sys.modules:
        from hpcps.engine.intercept.compiler import count_graphs

        if count_graphs() is not None:
            sys.modules["torch"].compiler.reset()
