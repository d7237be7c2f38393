"""Reads, writes and serializes the state of a script's objects."""
