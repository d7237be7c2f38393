#!/usr/bin/env bash
# One Enroot container per node, started by Pyxis. Each task is a rank: one per worker, plus one for the server.
#   sbatch [--nodes=4 ...] jobs/train_pyxis.sbatch IMAGE run [flags] train.py [arguments]
#   sbatch [--nodes=4 ...] jobs/train_pyxis.sbatch IMAGE doctor
#SBATCH --job-name=hpcps
#SBATCH --nodes=2
#SBATCH --ntasks=8
#SBATCH --cpus-per-task=4
image=${1:?need an image, such as ./hpcps.sqsh}
shift
exec srun --mpi="${SLURM_MPI_TYPE:-pmix}" --kill-on-bad-exit=1 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
    --container-image="$image" --container-mounts="$PWD:$PWD" --container-workdir="$PWD" hpcps "$@"
