"""Moves bytes between ranks, over MPI or within one process. Has no notion of roles and no heavy imports."""
