"""Starts a DDP script as a worker, and connects it to its `Session`."""
