"""Detects and starts launchers (mpirun, Slurm), and checks hosts for the doctor. Needs only the standard library."""
