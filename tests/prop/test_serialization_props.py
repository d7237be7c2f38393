"""Whatever `pack_tree` accepts loads as an equal value."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import ConfigError

SHAPES = arrays.array_shapes(min_dims=0, max_dims=2, min_side=0, max_side=3)
DTYPES = st.one_of(
    arrays.scalar_dtypes(),
    arrays.byte_string_dtypes(max_len=3),
    arrays.unicode_string_dtypes(max_len=3),
    arrays.nested_dtypes(max_leaves=3),
    arrays.array_dtypes(max_size=2, allow_subarrays=True).map(lambda each: np.dtype(each.descr, align=True)),
)
VIEWS = st.sampled_from(
    [lambda each: each, lambda each: each.swapaxes(0, -1), lambda each: each[::3], lambda each: each[..., 1:2]]
)
TENSOR_DTYPES = (torch.bool, torch.int64, torch.bfloat16, torch.float32, torch.float8_e4m3fn, torch.complex64)


@st.composite
def numpy_values(draw):
    array = draw(arrays.arrays(DTYPES, SHAPES))
    return draw(VIEWS)(array) if array.ndim else draw(st.sampled_from([array, array[()]]))


@st.composite
def tensors(draw):
    dtype = draw(st.sampled_from(TENSOR_DTYPES))
    tensor = torch.from_numpy(draw(arrays.arrays("f4", SHAPES, elements=st.integers(-9, 9)))).to(dtype)
    tensor = draw(VIEWS)(tensor) if tensor.ndim else draw(st.sampled_from([tensor, tensor.expand(1), tensor.expand(0)]))
    if tensor.is_complex():  # torch conjugates and negates these lazily
        return draw(st.sampled_from([(tensor * 1j).conj(), (tensor * 1j).conj().imag]))
    return tensor


ATOMS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False),
    st.text(max_size=3),
    st.sampled_from(["$tuple", "$set", 1 << 3000, torch.float16, np.int8(3), np.float64(0.1), np.str_("a")]),
    st.binary(max_size=3),
)


def keys_of(atoms):
    return st.recursive(atoms, lambda inner: st.tuples(inner) | st.frozensets(inner, max_size=2), max_leaves=3)


def states_of(leaves, keys):
    def containers(inner):
        lists = st.lists(inner, max_size=3)
        dicts = st.dictionaries(keys, inner, max_size=3)
        return st.one_of(
            *(lists.map(kind) for kind in (list, tuple, deque, lambda each: deque(each, 4))),
            *(dicts.map(kind) for kind in (dict, OrderedDict, Counter, lambda each: defaultdict(list, each))),
        )

    return st.recursive(leaves | keys | st.sets(keys, max_size=2), containers, max_leaves=5)


def assert_equal(found, saved):
    if isinstance(saved, torch.Tensor):
        assert (found.dtype, found.shape, found.tolist()) == (saved.dtype, saved.shape, saved.tolist())
    elif isinstance(saved, np.ndarray | np.generic) and not isinstance(saved, float | str | bytes):
        assert (type(found), found.dtype, found.shape) == (type(saved), saved.dtype, saved.shape)
        assert repr(found.tolist()) == repr(saved.tolist())
    elif isinstance(saved, dict):
        assert type(found) is (dict if type(saved) is OrderedDict else type(saved))
        assert list(found) == list(saved)
        for key, each in saved.items():
            assert_equal(found[key], each)
    elif isinstance(saved, list | tuple | deque):
        assert (type(found), getattr(found, "maxlen", 0)) == (type(saved), getattr(saved, "maxlen", 0))
        for pair in zip(found, saved, strict=True):
            assert_equal(*pair)
    else:
        assert isinstance(saved, type(found))
        assert repr(found) == repr(float(saved)) if isinstance(saved, float) else found == saved


SUPPORTED = ATOMS | st.floats() | numpy_values() | tensors()
RECORDS = np.zeros(2, [("a", "i4"), ("b", "f8")])
ODD = [
    np.array([None, {}]),
    np.ma.masked_array([1, 2], [True, False]),
    np.zeros(2, [("a", "O")]),
    RECORDS[["b", "a"]],
    RECORDS[["b"]],
    np.zeros(2, "V0"),
    torch.ones(2).to_sparse(),
    torch.nn.UninitializedBuffer(),
    bytearray(1),
    1j,
    range(3),
]


@pytest.mark.slow
@given(states_of(SUPPORTED, keys_of(ATOMS)))
def test_supported_state_loads_equal(state):
    assert_equal(unpack_tree(pack_tree(state)), state)


@given(states_of(st.integers(0, len(ODD) - 1).map(ODD.__getitem__), keys_of(ATOMS | st.builds(torch.ones, st.just(1)))))
def test_other_state_loads_equal_or_is_refused(state):
    try:
        data = pack_tree(state)
    except ConfigError as error:
        assert str(error).startswith("cannot save state")
    else:
        assert_equal(unpack_tree(data), state)
