#!/bin/bash
# Trains a model on the allocated hosts and exits with the exit code of `mesh train`. The arguments are those of `mesh train`:
#
#   sbatch --nodes=4 --gpus-per-node=4 --cpus-per-task=16 train.sbatch --model lenet --data digits
#
# The results go to RUN_DIR, by default runs/slurm-JOBID. If that folder has a checkpoint, as after a requeue, the run resumes from it.
# Slurm gives a task one core unless you pass --cpus-per-task.
#SBATCH --job-name=gradmesh
#SBATCH --requeue
#SBATCH --no-kill
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@120
set -u

name=slurm-$SLURM_JOB_ID
run=${RUN_DIR:-runs/$name}
tasks=${SLURM_NTASKS:-$SLURM_JOB_NUM_NODES}
state=${XDG_STATE_HOME:-$HOME/.local/state}/gradmesh
key=$state/$name.key
node=$state/$name-batch${SLURM_RESTART_COUNT:-}
# Some versions of srun do not inherit --cpus-per-task.
if [[ -n ${SLURM_CPUS_PER_TASK:-} ]]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi

running() { kill -0 "$1" 2>/dev/null; }

# A key for each run keeps jobs that run at the same time in separate meshes.
mkdir -p "$state" && rm -f "$key" && mesh key new "$key" >/dev/null || exit

# This node does not train. Slurm preempts the tasks before the batch script, so it is still there to receive their last checkpoint.
mesh join --key "$key" --no-mdns --gpus 0 --cpus 0 --state-dir "$node" --log-level warn >/dev/null &
batch_node=$!
srun --ntasks="$tasks" --kill-on-bad-exit=0 --wait=0 --label mesh join --key "$key" --no-mdns &
step=$!

stop_nodes() {
  local status=$?
  trap '' TERM
  # srun would answer SIGTERM by killing its tasks, so the signal goes through Slurm.
  while running "$step"; do
    scancel --signal=TERM "$SLURM_JOB_ID"
    for _ in {1..20}; do running "$step" && sleep 0.5; done
  done
  running "$batch_node" && kill "$batch_node"
  wait
  rm -f "$key"
  # After a failure, the state folders may hold a checkpoint that the run folder lacks.
  if ((status == 0)); then
    rm -rf "$state/$name"-*
  elif scontrol show job "$SLURM_JOB_ID" | grep -q ' PreemptTime=[0-9]'; then
    # Slurm does not requeue a preempted job that ends by itself within the grace time.
    scontrol requeue "$SLURM_JOB_ID"
  fi
}
trap stop_nodes EXIT
trap 'exit 1' TERM

# A member reports its release together with its devices.
members() { mesh status --node "$node" --json 2>/dev/null | grep -o '"release":' | wc -l; }
until (($(members) > tasks)); do
  if ! running "$step" || ! running "$batch_node" || ((SECONDS > ${JOIN_TIMEOUT:-300})); then
    echo "error: not all of the $tasks tasks have joined the mesh; see their messages above" >&2
    exit 1
  fi
  sleep 1
done

destination=(--out "$run")
if compgen -G "$run/checkpoints/*/manifest.json" >/dev/null; then
  destination=(--resume "$run")
elif [[ -e $run && -n ${SLURM_RESTART_COUNT:-} ]]; then
  echo "the job was requeued before its first checkpoint, so it starts again"
  mv "$run" "$run.attempt-$SLURM_RESTART_COUNT"
fi
stopping=
trap 'stopping=1' TERM
mesh train "$@" "${destination[@]}" --name "$name" --node "$node" &
train=$!

# If the time limit is near or all tasks have ended, stop the job with a checkpoint, which `mesh train` copies into the run folder.
while running "$train"; do
  if [[ -n $stopping ]] || ! running "$step"; then mesh stop "$name" --node "$node" && break; fi
  sleep 1
done
trap '' TERM
wait "$train"
status=$?
if [[ -n $stopping ]] && ((status != 0)); then echo "to continue under Slurm, submit the same command with RUN_DIR=$run"; fi
exit "$status"
