"""An accelerate script with the adapter: one import differs. Needs pip install 'hpcps[accelerate]'.

hpcps launch --worker-num 2 --emulate-speeds 3:1 examples/with_accelerate.py
"""

import torch
from torch.utils.data import DataLoader, TensorDataset

from hpcps.integrations.accelerate import Accelerator  # in place of: from accelerate import Accelerator

accelerator = Accelerator(cpu=not torch.cuda.is_available())
torch.manual_seed(0)
points = torch.randn(8192, 20)
loader = DataLoader(TensorDataset(points, (points.sum(1) > 0).long()), batch_size=64, shuffle=True)
model = torch.nn.Linear(20, 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
correct = []
for x, y in loader:
    optimizer.zero_grad()
    scores = model(x)
    accelerator.backward(torch.nn.functional.cross_entropy(scores, y))
    optimizer.step()
    correct.append(accelerator.gather_for_metrics(scores.argmax(1) == y))
accelerator.print(f"training accuracy {torch.cat(correct).float().mean():.4f}")
accelerator.end_training()
