"""Loaders and samplers that yield this worker's part of each global batch."""
