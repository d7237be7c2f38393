"""The stored form of the rows in a pickled table."""

import pickle

import pytest
import torch

from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.protocol.table_spec import RowInit


@pytest.mark.parametrize("initial", [None, RowInit(seed=7, std=0.5)])
def test_the_initial_values_are_stored_as_a_pair_and_loaded_with_names(initial):
    rows = KeyedRows(torch.tensor([3]), torch.ones(1, 2), initial)
    data = pickle.dumps(rows)
    assert b"RowInit" not in data
    torch.testing.assert_close(pickle.loads(data).entries(""), rows.entries(""))
