"""The channel between workers and servers, on MPI or inside one process. Nothing heavy is loaded on import."""

from hpcps.comm.moved import keep_old_paths

keep_old_paths()
