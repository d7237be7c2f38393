"""Checkpoints: the protocol, the workers' client, the servers' writer, in-memory replicas and the file format."""
