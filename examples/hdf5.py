"""Train from an HDF5 file that is read batch by batch; the first run writes it from scikit-learn's digits.

python examples/hdf5.py
hpcps launch -n 3 --server-num 1 examples/hdf5.py --data digits.h5
"""

from __future__ import annotations

import argparse
import pathlib

import h5py
import torch
from sklearn.datasets import load_digits
from torch import nn

import hpcps
import hpcps.torch as ht


def scaled(image: torch.Tensor, label: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    return image / 16, label


def main() -> None:
    parser = argparse.ArgumentParser(description="Read handwritten digits from an HDF5 file.")
    parser.add_argument("--epochs", type=int, default=10, help="number of epochs")
    parser.add_argument("--data", type=pathlib.Path, default="digits.h5", help="the file, in a shared directory")
    args = parser.parse_args()
    with hpcps.init() as job:
        if job.is_first and not args.data.exists():
            pixels, digits = load_digits(return_X_y=True)
            with h5py.File(args.data, "w") as file:
                file.create_dataset("images", data=pixels.astype("uint8"), chunks=(64, 64), compression="gzip")
                file.create_dataset("labels", data=digits)
        job.barrier()
        dataset = hpcps.HDF5Dataset(args.data, "images", "labels", transform=scaled)
        torch.manual_seed(0)
        train, test = torch.utils.data.random_split(dataset, [0.8, 0.2])
        model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(job.device)
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=5e-3), model, job)
        loader = ht.DistributedLoader(train, global_batch=64, job=job)
        for _ in job.epochs(args.epochs):
            for images, labels in loader:
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(images.to(job.device)), labels.to(job.device))
                loss.backward()
                optimizer.step()
                job.log(loss=loss)
        if job.is_first:
            images, labels = next(iter(torch.utils.data.DataLoader(test, len(test))))
            right = model(images.to(job.device)).argmax(1).cpu() == labels
            job.summary(test_accuracy=right.float().mean().item(), num_test_digits=len(test))


if __name__ == "__main__":
    main()
