"""RuleSpec: validation and its JSON form."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.errors import ConfigError, ProtocolError
from hpcps.protocol.update_rule import RuleSpec

ADAM = RuleSpec(
    kind="adam",
    option_names=("lr", "beta1", "eps"),
    options=((1e-3, 0.9, 1e-8), (0.1, 0.8, 1e-6)),
    flags=({"amsgrad": True, "foreach": None}, {}),
)


def test_the_text_is_plain_json():
    assert json.loads(ADAM.to_json()) == {
        "kind": "adam",
        "option_names": ["lr", "beta1", "eps"],
        "options": [[1e-3, 0.9, 1e-8], [0.1, 0.8, 1e-6]],
        "flags": [{"amsgrad": True, "foreach": None}, {}],
        "numbers": [],
        "is_adaptive": False,
    }
    assert RuleSpec.from_json(ADAM.to_json()) == ADAM


NAMES = st.text(min_size=1, max_size=8)
FINITE = st.floats(allow_nan=False, allow_infinity=False)
FLAGS = st.dictionaries(NAMES, st.none() | st.booleans() | st.integers() | FINITE | st.text(max_size=5), max_size=3)


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(data=st.data(), kind=NAMES, names=st.lists(NAMES, unique=True, max_size=4), num_groups=st.integers(1, 3))
def test_any_spec_survives_the_wire(data, kind, names, num_groups):
    row = st.tuples(*[FINITE] * len(names))
    spec = RuleSpec(
        kind=kind,
        option_names=tuple(names),
        options=tuple(data.draw(row) for _ in range(num_groups)),
        flags=tuple(data.draw(FLAGS) for _ in range(num_groups)),
    )
    back = RuleSpec.from_json(spec.to_json())
    assert back == spec
    assert repr(back) == repr(spec)  # also the types and the sign of zero


FIELDS = json.loads(ADAM.to_json())
BAD_TEXTS = [
    ("", "truncated"),
    ("[" * 100_000, "Expected `object`, got `array`"),
    ("[]", "Expected `object`, got `array`"),
    ("7", "Expected `object`, got `int`"),
    ('{"kind":"sgd"}', "missing required field `option_names`"),
    (json.dumps(FIELDS | {"extra": 1}), "unknown field `extra`"),
    (json.dumps(FIELDS | {"kind": 3}), "Expected `str`, got `int`.*kind"),
    (json.dumps(FIELDS | {"kind": ""}), "length >= 1.*kind"),
    (json.dumps(FIELDS | {"option_names": "lr"}), "Expected `array`, got `str`.*option_names"),
    (json.dumps(FIELDS | {"option_names": ["lr", 1, "eps"]}), "Expected `str`, got `int`.*option_names"),
    (json.dumps(FIELDS | {"option_names": ["lr", "lr", "eps"]}), "options .* repeat"),
    (json.dumps(FIELDS | {"options": {}}), "Expected `array`, got `object`.*options"),
    (json.dumps(FIELDS | {"options": [1, 2]}), "Expected `array`, got `int`.*options"),
    (json.dumps(FIELDS | {"options": [[1, 2, True], [1, 2, 3]]}), "Expected `float`, got `bool`.*options"),
    (json.dumps(FIELDS | {"options": [[1, 2, "3"], [1, 2, 3]]}), "Expected `float`, got `str`.*options"),
    (json.dumps(FIELDS | {"options": [[1, 2, 10**400], [1, 2, 3]]}), "out of range.*options"),
    (json.dumps(FIELDS | {"options": [[1, 2, float("nan")], [1, 2, 3]]}), "JSON is malformed"),
    (json.dumps(FIELDS | {"options": [[1, 2, 3], [1, 2]]}), "differ in length: 3 and 2"),
    (json.dumps(FIELDS | {"options": []}), "length >= 1.*options"),
    (json.dumps(FIELDS | {"flags": [{}]}), "differ in length: 2 and 1"),
    (json.dumps(FIELDS | {"flags": [[], {}]}), "Expected `object`, got `array`.*flags"),
    (json.dumps(FIELDS | {"flags": [{"a": [1]}, {}]}), "got `array`.*flags"),
    (json.dumps(FIELDS | {"flags": [{"a": float("inf")}, {}]}), "JSON is malformed"),
]


@pytest.mark.parametrize(("text", "message"), BAD_TEXTS, ids=range(len(BAD_TEXTS)))
def test_bad_text_is_a_protocol_error(text, message):
    with pytest.raises(ProtocolError, match=f"(?s)^cannot read a rule: .*(?:{message})"):
        RuleSpec.from_json(text)


def test_a_non_finite_option_or_flag_is_a_config_error():
    with pytest.raises(ConfigError, match="group 0 has eps = nan, need a finite number"):
        RuleSpec(kind="sgd", option_names=("eps",), options=((float("nan"),),), flags=({},))
    with pytest.raises(ConfigError, match="group 0 has a = inf, need a finite number"):
        RuleSpec(kind="sgd", option_names=(), options=((),), flags=({"a": float("inf")},))
