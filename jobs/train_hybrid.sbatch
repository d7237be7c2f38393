#!/usr/bin/env bash
# Six workers on GPUs of two kinds and two servers on CPU nodes, in hybrid mode with groups of three. Slurm chooses the
# hosts, so there are no endpoints. The job is requeued as train.sbatch describes.
#   sbatch jobs/train_hybrid.sbatch [flags of hpcps launch] train.py [arguments]
#   hpcps report hpcps-run-JOBID
#SBATCH --job-name=hpcps
#SBATCH --partition=cpu --nodes=2 --ntasks=2 --cpus-per-task=8
#SBATCH --requeue --open-mode=append
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=fast --ntasks=3 --cpus-per-task=8 --gpus-per-task=1 --gpu-bind=none
#SBATCH hetjob
#SBATCH --partition=gpu --constraint=slow --ntasks=3 --cpus-per-task=8 --gpus-per-task=1 --gpu-bind=none
exec hpcps launch --requeue --worker_num 6 --server_num 2 --heterogeneous --sync_mode hybrid --sync_group_size 3 "$@"
