"""The losses of generated scripts, as statements that assign ``loss``.

The code sees ``out`` [batch, tokens, classes], its mean over the tokens ``logits``, the classes ``y`` [batch], the
classes of the tokens ``labels`` [batch, tokens], and a ``mask`` [batch, tokens] whose sum differs between samples.
"""

__all__ = ["COUPLED_LOSSES", "LOSSES"]

COUPLED_LOSSES = {
    "batch_dice": """
        predicted = out[..., 0].sigmoid()
        loss = 1 - (2 * (predicted * mask).sum() + 1) / (predicted.sum() + mask.sum() + 1)
        """,
    "batch_literal": """
        positives = mask.sum().item()
        weight = torch.tensor((mask.numel() - positives + 1) / (positives + 1), device=out.device)
        loss = F.binary_cross_entropy_with_logits(out[..., 0], mask, pos_weight=weight)
        """,
    "in_batch_negatives": """
        scores = out[:, 0] @ out[:, 1].T
        loss = F.cross_entropy(logits, y) + 0.2 * F.cross_entropy(scores, torch.arange(len(y), device=y.device))
        """,
    "centered_rewards": """
        rewards = mask.mean(1)
        loss = ((1 + rewards - rewards.mean()) * F.cross_entropy(logits, y, reduction="none")).mean()
        """,
    "root_of_mean": "loss = F.mse_loss(out[..., 0], mask).sqrt()",
}
"""A sample's gradient depends on the other samples of its local batch."""

LOSSES = {
    "cross_entropy": "loss = F.cross_entropy(logits, y)",
    "label_smoothing": "loss = F.cross_entropy(logits, y, label_smoothing=0.1)",
    "squared_error": "loss = F.mse_loss(out[..., 0], mask)",
    "sum_over_constant": 'loss = F.cross_entropy(logits, y, reduction="sum") / BATCH',
    "sum_over_length": 'loss = F.cross_entropy(logits, y, reduction="sum") / len(y)',
    "indexed": "loss = -logits.log_softmax(1)[range(len(y)), y].mean()",
    "focal": """
        errors = F.cross_entropy(logits, y, reduction="none")
        loss = (CLASS_WEIGHTS.to(y.device)[y] * (1 - torch.exp(-errors)) ** 2 * errors).mean()
        """,
    "constant_literal": """
        weight = torch.tensor(2.0, device=out.device)
        loss = F.binary_cross_entropy_with_logits(out[..., 0], mask, pos_weight=weight)
        """,
    "dice": """
        predicted = out[..., 0].sigmoid()
        overlap = (predicted * mask).sum(1)
        loss = (1 - (2 * overlap + 1) / (predicted.sum(1) + mask.sum(1) + 1)).mean()
        """,
    "equal_masks": """
        hidden = torch.ones_like(mask).scatter(1, y[:, None] % TOKENS, 0.0)
        errors = F.cross_entropy(out.transpose(1, 2), labels, reduction="none")
        loss = (errors * hidden).sum() / hidden.sum()
        """,
    "masked_mean": """
        errors = F.cross_entropy(out.transpose(1, 2), labels, reduction="none")
        loss = (errors * mask).sum() / mask.sum().clamp(min=1)
        """,
    "ignored_tokens": "loss = F.cross_entropy(out.flatten(0, 1), labels.masked_fill(mask == 0, -100).flatten())",
    "class_weights": "loss = F.cross_entropy(logits, y, weight=CLASS_WEIGHTS.to(y.device))",
    **COUPLED_LOSSES,
}
