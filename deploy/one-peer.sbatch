#!/bin/bash
# Runs a single peer on all GPUs of several Slurm nodes. Usage:
#   sbatch deploy/one-peer.sbatch INVITE_FILE [OPTIONS OF join]
# Every node must be able to read INVITE_FILE and the data. Keep the state directory on a shared
# disk too, because another node may have rank 0 after a restart. Set DECENTRA_STATE to another
# folder for each run. Five minutes before its time limit, the job leaves the run and requeues itself.
#SBATCH --job-name=decentra
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=16
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=TERM@300
#SBATCH --open-mode=append
#SBATCH --output=decentra-%j.log
set -euo pipefail

invite=${1:?usage: sbatch deploy/one-peer.sbatch INVITE_FILE [OPTIONS OF join]}
shift
state=${DECENTRA_STATE:-$HOME/decentra-state}
first_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)

# torchrun forwards Slurm's signal to the ranks, which need time for a final synchronisation.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=240

# torchrun exits with 1 after a signal, as after a failure, and its ranks with 0. Each task therefore
# notes the signal itself.
task='
trap "is_stopped=1; kill -TERM \$! 2>/dev/null" TERM
torchrun "$@" &
wait $!
status=$?
[[ -v is_stopped ]] || exit $status
until wait; do :; done
exit 10
'
trap : TERM  # Wait for the tasks, which get the signal too.
status=0
srun bash -c "$task" task \
    --nnodes "$SLURM_JOB_NUM_NODES" \
    --nproc-per-node gpu \
    --max-restarts 3 \
    --rdzv-backend c10d \
    --rdzv-endpoint "$first_node:$((20000 + SLURM_JOB_ID % 10000))" \
    --rdzv-id "$SLURM_JOB_ID" \
    --no-python decentra join "$invite" --dir "$state/cluster" --log-json "$@" || status=$?

# 10 means that SIGTERM has stopped a peer before its work was done, and 130 that it did so during
# the start. 'scancel' sends the same signal, but changes the job's state.
if [[ $status == 10 || $status == 130 ]]; then
    job=$(scontrol show job "$SLURM_JOB_ID" || true)
    [[ $job =~ JobState=(CANCELLED|COMPLETING) ]] || scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
