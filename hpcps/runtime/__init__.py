"""Starts and ends a rank: bootstrap, assembly of a server or worker, and failure detection and handling."""
