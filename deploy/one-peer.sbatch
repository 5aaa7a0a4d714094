#!/bin/bash
# Runs a single peer on all GPUs of several Slurm nodes. Usage:
#   sbatch deploy/one-peer.sbatch INVITE_FILE [OPTIONS OF join]
# Every node must be able to read INVITE_FILE and the data. Keep the state directory on a shared
# disk too, because another node may have rank 0 after a restart.
#SBATCH --job-name=decentra
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=16
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=TERM@300
#SBATCH --output=decentra-%j.log
set -euo pipefail

invite=${1:?usage: sbatch deploy/one-peer.sbatch INVITE_FILE [OPTIONS OF join]}
shift
state=${DECENTRA_STATE:-$HOME/decentra-state}
first_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)

# torchrun forwards Slurm's signal to the ranks, which need time for a final synchronisation.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=240

srun torchrun \
    --nnodes "$SLURM_JOB_NUM_NODES" \
    --nproc-per-node gpu \
    --max-restarts 3 \
    --rdzv-backend c10d \
    --rdzv-endpoint "$first_node:$((20000 + SLURM_JOB_ID % 10000))" \
    --rdzv-id "$SLURM_JOB_ID" \
    --no-python decentra join "$invite" --name cluster --dir "$state/cluster" --log-json "$@"
