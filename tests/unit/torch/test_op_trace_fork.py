"""A DataLoader worker that is forked during a trace does not record."""

import torch
from torch.utils.data import DataLoader

from hpcps.torch.trace.op_trace import OpTrace


class OwnTrace(OpTrace):
    pass


def test_a_forked_process_drops_every_kind_of_trace():
    trace = OwnTrace()
    try:
        loader = DataLoader([0], num_workers=1, collate_fn=lambda _: torch._C._len_torch_dispatch_stack())
        assert list(loader) == [0]
    finally:
        trace.stop()
