"""Embedding tables that are stored and trained on the servers."""
