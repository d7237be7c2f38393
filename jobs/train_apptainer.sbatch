#!/usr/bin/env bash
# One Apptainer container per rank. Each task is a rank: one per worker, plus one for the server.
#   sbatch [--nodes=4 ...] jobs/train_apptainer.sbatch IMAGE run [flags] train.py [arguments]
#   sbatch [--nodes=4 ...] jobs/train_apptainer.sbatch IMAGE doctor
#SBATCH --job-name=hpcps
#SBATCH --nodes=2
#SBATCH --ntasks=8
#SBATCH --cpus-per-task=4
image=${1:?need an image, such as hpcps.sif}
shift
exec srun --mpi="${SLURM_MPI_TYPE:-pmix}" --kill-on-bad-exit=1 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
    apptainer exec --nv --sharens "$image" hpcps "$@"
