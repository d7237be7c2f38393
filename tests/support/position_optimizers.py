"""Plain SGD in two forms that overwrite the parameters from their state, as some third-party optimizers do."""

from __future__ import annotations

import torch


class WithMasterWeights(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.double().clone())
            param.copy_(master.sub_(param.grad, alpha=0.1))


class DualAveraging(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            initial = self.state[param].setdefault("initial", param.clone())
            total = self.state[param].setdefault("total", torch.zeros_like(param))
            param.copy_(initial - 0.1 * total.add_(param.grad))
