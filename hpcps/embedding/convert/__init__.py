"""Moves the embedding layers of an existing model to the servers."""
