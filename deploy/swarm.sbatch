#!/bin/bash
# Runs ten peers of the same run on a Slurm cluster, with one GPU each. Usage:
#   sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER
# INVITE_FILE must contain an invite for ten peers, created with 'decentra invite RUN --uses 10'.
# Each task has its own state directory, so a requeued job resumes where it stopped.
#SBATCH --job-name=decentra
#SBATCH --ntasks=10
#SBATCH --gpus-per-task=1
#SBATCH --cpus-per-task=4
#SBATCH --mem-per-cpu=4G
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:INT@120
#SBATCH --output=decentra-%j.log
set -euo pipefail

invite=${1:?usage: sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER}
text=${2:?usage: sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER}
state=${DECENTRA_STATE:-$HOME/decentra-state}
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

# Slurm sends --signal to this shell. Forward it to srun so that the peers shut down cleanly.
# Without --disable-status, srun would treat the first SIGINT as a request for the task status.
trap 'kill -INT "$step"; wait "$step"' INT TERM
srun --disable-status --kill-on-bad-exit=0 bash -c '
    exec decentra join "$1" --name "peer-$SLURM_PROCID" --dir "$3/peer-$SLURM_PROCID" --data "$2" --log-json
' peer "$invite" "$text" "$state" &
step=$!
wait "$step"
