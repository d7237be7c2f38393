"""The named fields of the rows that workers exchange."""

import numpy as np

from hpcps.worker.columns import RowFormat

ROW = RowFormat("size", "is_new", facts=3)


def test_fields_are_read_by_name_from_a_part_of_a_table():
    table = np.array(
        [
            [9, *ROW.pack(facts=[2**52 + 1, 0, 0], size=4, is_new=False)],
            [9, *ROW.pack(size=0, is_new=True, facts=np.zeros(3))],
        ]
    )
    rows = ROW.unpack(table[:, 1:])
    assert rows["size"].tolist() == [4, 0]
    assert rows["is_new"].tolist() == [0, 1]
    assert rows["facts"].tolist() == [[2**52 + 1, 0, 0], [0, 0, 0]]


def test_an_implied_format_keeps_the_order_and_the_shapes_of_its_fields():
    fields = {"one": [3], "none": [], "size": 4}
    row_format = RowFormat.of(fields)
    row = row_format.pack(**fields)
    rows = row_format.unpack(np.array([row, [5, 6]]))
    assert row == [3, 4]
    assert [rows[name].tolist() for name in ("one", "none", "size")] == [[[3], [5]], [[], []], [4, 6]]
