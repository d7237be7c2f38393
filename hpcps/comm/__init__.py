"""The channel between workers and servers, on MPI or inside one process. Nothing heavy is loaded on import."""
