"""Bytes between ranks, by MPI or inside one process. Knows no roles, and loads nothing heavy on import."""
