"""The exact area under the ROC curve."""

from __future__ import annotations

import numpy as np

from hpcps.errors import DataError
from hpcps.torch.metrics.gather import concatenate

__all__ = ["roc_auc"]


def roc_auc(scores: object, labels: object) -> float:
    """Return the exact area under the ROC curve: the fraction of positive-negative pairs that the scores rank right.

    A tie counts half. The result is nan unless both classes occur. Not collective: pass the results of ``job.gather``.

    Args:
        scores: a logit or a probability per sample, as a tensor, an array, or a list of per-batch tensors.
        labels: 0 or 1 per sample, in the same order.

    Raises:
        DataError: the counts differ, a sample has several scores, a score is NaN, or a label is neither 0 nor 1.

    Example:
        auc = ht.roc_auc(torch.tensor([0.1, 0.4, 0.4, 0.8]), torch.tensor([0, 0, 1, 1]))  # 0.875
    """
    given = concatenate(scores).cpu()
    classes = concatenate(labels).cpu()
    if not given.numel() == len(given) == classes.numel():
        raise DataError(
            f"cannot compute the AUC of scores of shape {tuple(given.shape)} and labels of shape"
            f" {tuple(classes.shape)}: need one score and one label per sample; pass one column at a time"
        )
    if num_nan := int(given.isnan().sum()):
        raise DataError(f"cannot compute the AUC: {num_nan} of {len(given)} scores are NaN; check the model's output")
    if len(others := classes[(classes != 0) & (classes != 1)]):
        raise DataError(f"cannot compute the AUC: got the label {others[0].item():g}, need 0 or 1; pass scores first")
    values = (given.double() if given.is_floating_point() else given).reshape(-1).numpy()
    is_positive = classes.reshape(-1).bool().numpy()
    positives = np.sort(values[is_positive])
    negatives = np.sort(values[~is_positive])
    if not (positives.size and negatives.size):
        return float("nan")
    num_below = int(negatives.searchsorted(positives, side="left").sum())
    num_not_above = int(negatives.searchsorted(positives, side="right").sum())
    return (num_below + num_not_above) / (2 * len(positives) * len(negatives))
