#!/usr/bin/env bash
# A heterogeneous job: servers on a CPU node (the first component), workers on two kinds of GPU nodes. Like
# train.sbatch, it checkpoints, requeues and resumes.
#   sbatch jobs/train_het.sbatch [flags of hpcps launch] train.py [arguments]
#SBATCH --job-name=hpcps
#SBATCH --partition=cpu --ntasks=1 --cpus-per-task=8
#SBATCH --requeue --open-mode=append
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=fast --ntasks=2 --cpus-per-task=8 --gpus-per-task=1
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=slow --ntasks=2 --cpus-per-task=8 --gpus-per-task=1
exec hpcps launch --requeue "$@"
