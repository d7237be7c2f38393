"""Trains a few steps, and prints every attribute of another library that then runs code of hpcps."""

import functools
import json
import os
import sys
import types

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpcps
from hpcps.core.patch_table import PATCHES
from hpcps.core.patching import loaded_owner

PACKAGE = os.path.dirname(hpcps.__file__) + os.sep


def runs_hpcps(value):
    value = value.fget if isinstance(value, property) else value
    value = value.func if isinstance(value, functools.partial) else value
    while isinstance(value, types.FunctionType):
        if value.__code__.co_filename.startswith(PACKAGE):
            return True
        value = vars(value).get("__wrapped__")
    return False


def owners():
    modules = [each for each in list(sys.modules.values()) if isinstance(each, types.ModuleType)]
    modules = [each for each in modules if not vars(each).get("__name__", "").startswith(("hpcps", "__m"))]
    kinds = [each for module in modules for each in list(vars(module).values()) if issubclass(type(each), type)]
    return {id(each): each for each in (*modules, *(kind for kind in kinds if "hpcps" not in str(kind.__module__)))}


dist.init_process_group("gloo")
torch.manual_seed(0)
data = TensorDataset(torch.randn(128, 4))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
for (x,) in DataLoader(data, 8, sampler=DistributedSampler(data)):
    model(x).square().mean().backward()

found = [(each, name, value) for each in owners().values() for name, value in list(vars(each).items())]
found = [each for each in found if runs_hpcps(each[2])]
listed = {
    (number, name): value
    for owner, name, value in found
    for number, row in enumerate(PATCHES)
    if loaded_owner(row) is owner and row.covers(name)
}
# A module that is imported later may bind a patched function to a name of its own.
unlisted = [f"{owner} {name}" for owner, name, value in found if not any(value is each for each in listed.values())]
loaded = [number for number, row in enumerate(PATCHES) if loaded_owner(row) is not None]
if dist.get_rank() == 0:
    report = {"listed": list(listed), "unlisted": unlisted, "loaded": loaded}
    print("footprint", json.dumps(report), flush=True)
dist.destroy_process_group()
