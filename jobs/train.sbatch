#!/usr/bin/env bash
# Workers and servers on nodes of one partition. A native script is checkpointed, requeued and resumed at the time
# limit and on preemption. A DDP script must save and load its own checkpoints.
#   sbatch [--nodes=4 ...] jobs/train.sbatch [flags of hpcps launch] train.py [arguments]
#SBATCH --job-name=hpcps
#SBATCH --nodes=2
#SBATCH --ntasks=8
#SBATCH --cpus-per-task=4
#SBATCH --requeue --open-mode=append
exec hpcps launch --requeue "$@"
