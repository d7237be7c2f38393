#!/usr/bin/env bash
# Like train.sbatch, but mpirun starts the ranks: for sites where srun does not work with this MPI library.
#   sbatch jobs/train_mpirun.sbatch [flags of hpcps launch] train.py [arguments]
#SBATCH --job-name=hpcps
#SBATCH --nodes=2
#SBATCH --ntasks=8
#SBATCH --cpus-per-task=4
#SBATCH --requeue --open-mode=append
exec hpcps launch --requeue --launcher mpirun "$@"
