#!/bin/bash
# Runs ten peers of the same run on a Slurm cluster, with one GPU each. Usage:
#   sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER [OPTIONS OF join]
# INVITE_FILE contains either one named invite for each task, or one invite for ten peers, which
# 'decentra invite RUN --uses 10 --members' creates. Each task has its own state directory in
# DECENTRA_STATE; choose another folder for each run. Five minutes before its time limit, the job
# leaves the run and requeues itself.
#SBATCH --job-name=decentra
#SBATCH --ntasks=10
#SBATCH --gpus-per-task=1
#SBATCH --cpus-per-task=4
#SBATCH --mem-per-cpu=4G
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=TERM@300
#SBATCH --open-mode=append
#SBATCH --output=decentra-%j.log
set -euo pipefail

usage="usage: sbatch deploy/swarm.sbatch INVITE_FILE TEXT_FOLDER [OPTIONS OF join]"
invite=${1:?$usage}
text=${2:?$usage}
shift 2
state=${DECENTRA_STATE:-$HOME/decentra-state}
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

# Task N takes invite N of the file, or its only invite. It passes that on in a private file.
# Exit code 10 means that SIGTERM has stopped a peer before its work was done, and 130 that it did so
# during the start. The task marks that in a file, because srun returns only the highest exit code.
export PREEMPTED=$state/preempted-$SLURM_JOB_ID
mkdir -p "$state"
rm -f "$PREEMPTED"
task='
set -euo pipefail
mapfile -t invites < <(grep -oE "decentra[0-9]+_[A-Za-z0-9_-]+" "$1")
folder=$2/peer-$SLURM_PROCID
invite=$1
if (( ${#invites[@]} > 1 )); then
    invite=$folder.invite
    (umask 077; echo "${invites[SLURM_PROCID]:?the file has fewer invites than tasks}" > "$invite")
fi
trap "kill -TERM \$! || true" TERM
decentra join "$invite" --dir "$folder" --log-json "${@:3}" &
while kill -0 $! 2>/dev/null; do wait $! || true; done  # A signal interrupts the wait.
status=0
wait $! || status=$?
[[ $status != 10 && $status != 130 ]] || touch "$PREEMPTED"
exit "$status"
'
trap : TERM  # Wait for the tasks, which get the signal too.
status=0
srun --kill-on-bad-exit=0 bash -c "$task" task "$invite" "$state" --data "$text" "$@" || status=$?

# 'scancel' sends the same signal, but changes the job's state.
if [[ -e $PREEMPTED || $status == 10 ]]; then
    job=$(scontrol show job "$SLURM_JOB_ID" || true)
    [[ $job =~ JobState=(CANCELLED|COMPLETING) ]] || scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
