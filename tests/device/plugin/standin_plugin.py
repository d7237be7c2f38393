"""With this folder on ``PYTHONPATH``, ``import torch`` loads the mock device, as it does a vendor's backend.

The device then exists before a job of ``hpcps launch --ddp`` joins, as a GPU does.
"""

import sys
from pathlib import Path


def load() -> None:
    folder = str(Path(__file__).resolve().parents[1])
    sys.path.insert(0, folder)
    import standin

    sys.path.remove(folder)  # transformers would take kernels.py for the package of that name
    standin.load()
