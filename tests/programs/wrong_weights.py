"""Runs a driver with the two ranks' losses weighted 5 % wrong. The sum of the weights is right."""

import os
import runpy
import sys

import torch

WEIGHT = 1.05 if os.environ["RANK"] == "0" else 0.95
backward = torch.Tensor.backward
torch.Tensor.backward = lambda loss, *args, **kwargs: backward(loss * WEIGHT, *args, **kwargs)
del sys.argv[0]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
