"""Evaluation on all workers: gathered predictions, the exact AUC, and torchmetrics."""
