"""The channel between workers and servers, over MPI or within one process. Has no heavy imports."""
