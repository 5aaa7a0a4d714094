#!/bin/bash
# Ten peers of one run on a Slurm cluster, a GPU each:   sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER
# INVITE_FILE holds an invite for ten peers, from 'decentra invite RUN --uses 10'.
# Each task has a state directory of its own, so a job that is requeued goes on where it stopped.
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

# --signal reaches this shell: pass it on (srun takes a first SIGINT for a question, but for --disable-status), so that peers leave cleanly
trap 'kill -INT "$step"; wait "$step"' INT TERM
srun --disable-status --kill-on-bad-exit=0 bash -c '
    exec decentra join "$1" --name "peer-$SLURM_PROCID" --dir "$3/peer-$SLURM_PROCID" --data "$2" --log-json
' peer "$invite" "$text" "$state" &
step=$!
wait "$step"
