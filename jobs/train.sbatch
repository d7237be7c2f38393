#!/usr/bin/env bash
# Workers and servers on nodes of one partition. Before its time limit and on preemption the job saves a checkpoint,
# requeues itself, and resumes. A DDP script saves and loads its own checkpoints.
#   sbatch [--nodes=4 ...] jobs/train.sbatch [flags of hpcps launch] train.py [arguments]
#SBATCH --job-name=hpcps
#SBATCH --nodes=2
#SBATCH --ntasks=8
#SBATCH --cpus-per-task=4
#SBATCH --requeue --open-mode=append
exec hpcps launch --requeue "$@"
