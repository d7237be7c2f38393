#!/usr/bin/env bash
# A heterogeneous job: servers on a CPU node (the first component), workers on two kinds of GPU nodes. The job
# is requeued as train.sbatch describes. Without --gpu-bind=none Slurm hides the other tasks' GPUs,
# and NCCL cannot reach them.
#   sbatch jobs/train_het.sbatch [flags of hpcps launch] train.py [arguments]
#SBATCH --job-name=hpcps
#SBATCH --partition=cpu --ntasks=1 --cpus-per-task=8
#SBATCH --requeue --open-mode=append
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=fast --ntasks=2 --cpus-per-task=8 --gpus-per-task=1 --gpu-bind=none
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=slow --ntasks=2 --cpus-per-task=8 --gpus-per-task=1 --gpu-bind=none
exec hpcps launch --requeue "$@"
