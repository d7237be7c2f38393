"""The named fields of the rows that workers exchange."""

import numpy as np
import pytest

from hpcps.worker.columns import RowFormat

ROW = RowFormat("size", "is_new", facts=3)


def test_fields_are_read_by_name_from_a_part_of_a_table():
    table = np.array([[9, *ROW.pack(facts=[2**52 + 1], size=4)], [9, *ROW.pack(is_new=True, facts=[])]])
    rows = ROW.unpack(table[:, 1:])
    assert rows["size"].tolist() == [4, 0]
    assert rows["is_new"].tolist() == [0, 1]
    assert rows["facts"].tolist() == [[2**52 + 1, 0, 0], [0, 0, 0]]


@pytest.mark.parametrize(("fields", "said"), [({"sizes": 1}, "sizes"), ({"facts": [1, 2, 3, 4]}, "shape")])
def test_an_unknown_field_or_a_long_vector_is_refused(fields, said):
    with pytest.raises(ValueError, match=said):
        ROW.pack(**fields)


def test_an_implied_format_keeps_the_order_and_the_shapes_of_its_fields():
    fields = {"one": [3], "none": [], "size": 4}
    row_format = RowFormat.of(fields)
    row = row_format.pack(**fields)
    rows = row_format.unpack(np.array([row, [5, 6]]))
    assert row == [3, 4]
    assert [rows[name].tolist() for name in ("one", "none", "size")] == [[[3], [5]], [[], []], [4, 6]]


def test_a_format_fits_only_the_same_names_order_and_lengths():
    assert ROW.fits({"size": 1, "is_new": 0, "facts": [1, 2, 3]})
    assert not ROW.fits({"is_new": 0, "size": 1, "facts": [1, 2, 3]})
    assert not ROW.fits({"size": 1, "is_new": 0, "facts": [1, 2]})
    assert not ROW.fits({"size": 1, "is_new": 0})
