"""The shard layout's JSON form round-trips and rejects other text."""

from __future__ import annotations

import json

import pytest

from hpcps.core.layout import Piece, Route, Shard, TensorSpec
from hpcps.errors import ProtocolError
from hpcps.protocol.layout_wire import route_from_json, stored_tensors, tensors_from_json, to_json

TENSORS = (
    TensorSpec(name="a", numel=5, dtype="float32", param_group=0, codec="fp16"),
    TensorSpec(name="b", numel=4, dtype="float32", param_group=1, server=1),
)
ROUTE = Route(
    epoch=3,
    num_servers=2,
    shards=(
        Shard(key=0, server=0, dtype="float32", begin=0, numel=5, pieces=(Piece(tensor=0, start=0, stop=5, offset=0),)),
        Shard(
            key=1,
            server=1,
            dtype="float64",
            begin=5,
            numel=4,
            pieces=(Piece(tensor=0, start=5, stop=7, offset=0), Piece(tensor=1, start=0, stop=2, offset=2)),
            codec="fp16",
            pinned=True,
            epoch=2,
        ),
    ),
)


def test_route_and_tensors_round_trip() -> None:
    assert route_from_json(to_json(ROUTE)) == ROUTE
    assert tensors_from_json(to_json(TENSORS)) == TENSORS


@pytest.mark.parametrize("text", ["", "3", "[]", "{}", "[[1]]", '[{"name": "a"}]'])
def test_other_text_is_refused(text: str) -> None:
    with pytest.raises(ProtocolError, match="cannot read a route: .*; run the same hpcps on every rank"):
        route_from_json(text)
    if text not in ("[]", "{}"):  # a model without tensors
        with pytest.raises(ProtocolError, match="cannot read the tensors: .*; run the same hpcps on every rank"):
            tensors_from_json(text)


def test_a_field_that_this_version_does_not_know_is_refused() -> None:
    fields = json.loads(to_json(ROUTE))
    fields["shards"][0]["room"] = 0
    with pytest.raises(ProtocolError, match="cannot read a route: .*room"):
        route_from_json(json.dumps(fields))


def test_a_checkpoint_stores_the_fields_of_its_format_only() -> None:
    (stored,) = json.loads(stored_tensors([TensorSpec(name="w", numel=6, dtype="float32", param_group=0, row_elems=3)]))
    assert list(stored) == ["name", "numel", "dtype", "param_group", "codec", "server", "part", "shape"]
