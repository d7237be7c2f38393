"""The operators of torch's ``SyncBatchNorm`` for the mock device and inputs of shape [N, C]. The CPU has none."""

from __future__ import annotations

import torch

_LIBRARY = torch.library.Library("aten", "IMPL")


def batch_norm_stats(x, eps):
    return x.mean(0), (x.var(0, correction=0) + eps).rsqrt()


def batch_norm_gather_stats_with_counts(x, means, invstds, running_mean, running_var, momentum, eps, counts):
    count = counts.sum().item()  # on CUDA the host waits here too, to drop the ranks without samples
    mean = counts @ means / count
    var = counts @ (invstds**-2 - eps + (means - mean) ** 2) / count
    running_mean.lerp_(mean, momentum)
    running_var.lerp_(var * count / (count - 1), momentum)
    return mean, (var + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, invstd, eps):
    return (x - mean) * invstd * weight + bias


def batch_norm_backward_reduce(dy, x, mean, invstd, weight, *needs):
    sum_dy_xmu = (dy * (x - mean)).sum(0)
    return dy.sum(0), sum_dy_xmu, sum_dy_xmu * invstd, dy.sum(0)


def batch_norm_backward_elemt(dy, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts):
    return (dy - (sum_dy + (x - mean) * invstd**2 * sum_dy_xmu) / counts.sum()) * invstd * weight


def register() -> None:
    for name, kernel in globals().items():
        if name.startswith("batch_norm_"):
            _LIBRARY.impl(name, kernel, "PrivateUse1")
