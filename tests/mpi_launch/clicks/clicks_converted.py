"""Trains a model of ``clicks_tasks.py``, and prints its test AUC. Arguments: the task, and the number of epochs."""

import sys

import torch
from clicks_tasks import load
from sklearn.metrics import roc_auc_score

import hpcps.torch as ht

job = ht.init()
torch.manual_seed(0)
model, train_set, test_set = load(sys.argv[1])
ht.convert_embeddings(model, min_rows=1)
optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.02), model, job)
loader = ht.DistributedLoader(train_set, 512, job, shuffle=False)
for _ in range(int(sys.argv[2])):
    for *inputs, clicked in loader:
        optimizer.zero_grad()
        torch.nn.functional.binary_cross_entropy_with_logits(model(*inputs), clicked).backward()
        optimizer.step()

scores, labels = [], []
with torch.no_grad():
    for *inputs, clicked in torch.utils.data.DataLoader(test_set, 4096):
        scores.append(model(*inputs))
        labels.append(clicked)
auc = roc_auc_score(torch.cat(labels), torch.cat(scores))
print(f"test AUC {auc:.8f}")
