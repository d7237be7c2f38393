"""The option ``--quick`` (see ``tiers.py``). This file also puts its folder on the path: tests import ``ranks``."""

from __future__ import annotations

import gc
from dataclasses import replace

import pytest
from tiers import limit_examples, read_limits, select_quick


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run only the quick tier, as `make test` does")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("quick"):
        return
    kept = select_quick(items, read_limits())
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]
    for item in items:
        limit_examples(item)


def _force_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    from hpcps.torch.update import site as update_site

    place = update_site.place_optimizer
    monkeypatch.setattr(
        update_site, "place_optimizer", lambda config, facts: place(replace(config, optimizer_on="servers"), facts)
    )


@pytest.fixture
def on_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs of this process run as with ``optimizer_on=servers``: for tests of the server-side optimizer."""
    _force_servers(monkeypatch)


@pytest.fixture(params=["auto", pytest.param("servers", marks=pytest.mark.full)])
def both_places(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """For tests of what holds wherever the optimizer runs."""
    if request.param == "servers":
        _force_servers(monkeypatch)
    return request.param


def pytest_collection_finish() -> None:
    """All that is loaded by now stays, and need not be looked through for garbage again and again."""
    gc.freeze()
