"""Turns a reduced gradient into new parameters: on the workers, on the servers, or by local steps."""
