"""What the scripts share. With the argument ``adapter`` a script takes its hpcps adapter, and otherwise none."""

import os
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

USES_ADAPTER = "adapter" in sys.argv
BATCH, ACCUMULATE, MAX_NORM, EPOCHS = 8, 2, 0.5, 2


def make_dataset():
    inputs = torch.randn(300, 10, generator=torch.Generator().manual_seed(1))
    return TensorDataset(inputs, inputs[:, :3].argmax(1))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(10, 16), nn.Tanh(), nn.Linear(16, 3))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def make_scaler():
    return torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=5)


def loader_workers():
    """The ranks prefetch to different depths."""
    return int(os.environ["RANK"]) % 3


def flat(model):
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def count_rows(layer, sizes):
    """Append the rows of each training call of a layer, other than the calls by which hpcps tests a module."""

    @torch.compiler.disable
    def count(_, args):
        if torch.is_grad_enabled() and not torch._C._len_torch_dispatch_stack():
            sizes.append(len(args[0]))

    layer.register_forward_pre_hook(count)


def save(**results):
    torch.save(results, f"result-{os.environ['RANK']}.pt")
