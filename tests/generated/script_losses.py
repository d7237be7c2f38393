"""The losses of generated scripts, and how each depends on the samples of a batch.

The code sees ``out`` [batch, tokens, classes], its mean over the tokens ``logits``, the classes ``y`` [batch], the
classes of the tokens ``labels`` [batch, tokens], and a ``mask`` [batch, tokens] whose sum differs between samples.
"""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["LOSSES", "Loss"]


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss.

    Attributes:
        code: statements that assign ``loss``.
        count: for a mean over a count that differs between samples, an expression for that count.
        is_coupled: a sample's gradient depends on the other samples of its local batch.
        reads_batch: Python computes a number for it from the batch, which looks the same as one from a counter.
    """

    code: str
    count: str = ""
    is_coupled: bool = False
    reads_batch: bool = False


LOSSES = {
    "cross_entropy": Loss("loss = F.cross_entropy(logits, y)"),
    "label_smoothing": Loss("loss = F.cross_entropy(logits, y, label_smoothing=0.1)"),
    "squared_error": Loss("loss = F.mse_loss(out[..., 0], mask)"),
    "sum_over_constant": Loss('loss = F.cross_entropy(logits, y, reduction="sum") / BATCH'),
    "sum_over_length": Loss('loss = F.cross_entropy(logits, y, reduction="sum") / len(y)'),
    "indexed": Loss("loss = -logits.log_softmax(1)[range(len(y)), y].mean()"),
    "focal": Loss(
        """
        errors = F.cross_entropy(logits, y, reduction="none")
        loss = (CLASS_WEIGHTS.to(y.device)[y] * (1 - torch.exp(-errors)) ** 2 * errors).mean()
        """
    ),
    "constant_literal": Loss(
        """
        weight = torch.tensor(2.0, device=out.device)
        loss = F.binary_cross_entropy_with_logits(out[..., 0], mask, pos_weight=weight)
        """
    ),
    "dice": Loss(
        """
        predicted = out[..., 0].sigmoid()
        overlap = (predicted * mask).sum(1)
        loss = (1 - (2 * overlap + 1) / (predicted.sum(1) + mask.sum(1) + 1)).mean()
        """
    ),
    "equal_masks": Loss(
        """
        hidden = torch.ones_like(mask).scatter(1, y[:, None] % TOKENS, 0.0)
        errors = F.cross_entropy(out.transpose(1, 2), labels, reduction="none")
        loss = (errors * hidden).sum() / hidden.sum()
        """
    ),
    "masked_mean": Loss(
        """
        errors = F.cross_entropy(out.transpose(1, 2), labels, reduction="none")
        loss = (errors * mask).sum() / mask.sum().clamp(min=1)
        """,
        count="mask.sum()",
    ),
    "ignored_tokens": Loss(
        "loss = F.cross_entropy(out.flatten(0, 1), labels.masked_fill(mask == 0, -100).flatten())",
        count="mask.sum()",
    ),
    "class_weights": Loss(
        "loss = F.cross_entropy(logits, y, weight=CLASS_WEIGHTS.to(y.device))",
        count="CLASS_WEIGHTS.to(y.device)[y].sum()",
    ),
    "batch_dice": Loss(
        """
        predicted = out[..., 0].sigmoid()
        loss = 1 - (2 * (predicted * mask).sum() + 1) / (predicted.sum() + mask.sum() + 1)
        """,
        is_coupled=True,
    ),
    "batch_literal": Loss(
        """
        positives = mask.sum().item()
        weight = torch.tensor((mask.numel() - positives + 1) / (positives + 1), device=out.device)
        loss = F.binary_cross_entropy_with_logits(out[..., 0], mask, pos_weight=weight)
        """,
        is_coupled=True,
        reads_batch=True,
    ),
    "in_batch_negatives": Loss(
        """
        scores = out[:, 0] @ out[:, 1].T
        loss = F.cross_entropy(logits, y) + 0.2 * F.cross_entropy(scores, torch.arange(len(y), device=y.device))
        """,
        is_coupled=True,
    ),
    "centered_rewards": Loss(
        """
        rewards = mask.mean(1)
        loss = ((1 + rewards - rewards.mean()) * F.cross_entropy(logits, y, reduction="none")).mean()
        """,
        is_coupled=True,
    ),
    "root_of_mean": Loss("loss = F.mse_loss(out[..., 0], mask).sqrt()", is_coupled=True),
}
