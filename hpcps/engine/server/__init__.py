"""Runs a script's optimizer on the shards of a server."""
