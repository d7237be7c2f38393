"""Host lists expand as ``scontrol show hostnames`` expands them."""

from __future__ import annotations

import pytest

from hpcps.core.endpoints import expand_hosts
from hpcps.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("", ""),
        ("a,b:6000,a", "a b:6000 a"),
        ("gpu[01-03].example", "gpu01.example gpu02.example gpu03.example"),
        ("n[9-10,007]:6000,m", "n9:6000 n10:6000 n007:6000 m"),
        ("r[1-2]n[1,3]", "r1n1 r1n3 r2n1 r2n3"),
        ("[::1]:6000", "[::1]:6000"),
    ],
)
def test_a_list_has_these_hosts(text: str, hosts: str) -> None:
    assert expand_hosts([text]) == expand_hosts(text.split(",")) == tuple(hosts.split())


@pytest.mark.parametrize("text", ["n[4-1]", "n[1-]", "n[1,,2]", "n[1-2-3]", "n[1-999999999999]", "r[1-999]n[1-999]"])
def test_a_wrong_list_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="^cannot read host list"):
        expand_hosts([text])
