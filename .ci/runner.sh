# Runs steps and their preparations, and prints the summary.
# shellcheck shell=bash
# .ci/run defines these variables.
: "${scratch:?}"

steps=()
keep_going=false
failed=()
declare -A background=()

say() { printf '\n== %s\n' "$*"; }

# Adds a line to the summary.
note() { echo "$*" >>"$scratch/notes"; }

# The summary names the tests that skipped themselves, and the files that needed a second attempt.
run_suite_once() {
  local log=$scratch/suite-$BASHPID.log
  npm run "$1" -- "${@:2}" | tee "$log" || return
  sed -nE 's/^ *(passed at the second attempt|skipped): /\1: /p' "$log" >>"$scratch/notes"
}

# Tests with processes or sockets run real timeouts on a busy machine, so such a file gets a second attempt, with the same seed.
run_suite() { run_suite_once "$1" --retry "${@:2}"; }

pytorch_version() { "$1" -c 'import torch; print(torch.__version__)'; }

# Gives a second attempt to a command that UCX's own faults or an emulated processor can break.
twice() {
  "$@" && return 0
  note "needed a second attempt: $*"
  "$@"
}

# Returns whether any of these steps runs.
selected() {
  local name
  for name in "$@"; do [[ " ${steps[*]} " != *" $name "* ]] || return 0; done
  return 1
}

# Runs a function in the background with this nice value, in a process group of its own so that it can be stopped with its children.
start() {
  set -m
  (renice -n "$2" -p "$BASHPID" >/dev/null; "$3") >"$scratch/$1.log" 2>&1 </dev/null &
  background[$1]=$!
  set +m
}

start_preparations() {
  local name
  for name in "$@"; do
    if selected "$name" && declare -F "prepare_$name" >/dev/null; then start "$name" 19 "prepare_$name"; fi
  done
}

# Waits for the background work of a step, runs the step, and records how long both took.
run_step() {
  local name=$1 began=$SECONDS status=0 waited=
  say "$name (at $((SECONDS / 60)) min $((SECONDS % 60)) s)"
  if [ -n "${background[$name]:-}" ]; then
    touch "$scratch/$name.awaited"
    wait "${background[$name]}" || status=$?
    unset "background[$name]"
    cat "$scratch/$name.log"
    waited=", including $((SECONDS - began)) s of waiting for its preparation"
  fi
  if [ "$status" = 0 ]; then
    # Bash ignores `set -e` inside a command whose status is tested, so the status is read afterwards.
    set +e
    (set -e; "step_$name")
    status=$?
    set -e
  fi
  local verdict=ok
  [ "$status" = 0 ] || { verdict=FAILED; failed+=("$name"); }
  printf '%-6s %-14s %4d s%s\n' "$verdict" "$name" $((SECONDS - began)) "$waited" | tee -a "$scratch/summary"
  [ "$status" = 0 ] || { $keep_going && selected "$name"; } || finish
}

finish() {
  say "summary after $((SECONDS / 60)) min $((SECONDS % 60)) s"
  cat "$scratch/summary" "$scratch/notes"
  [ ${#failed[@]} = 0 ] || { say "failed: ${failed[*]}"; exit 1; }
  say "all steps have passed"
  exit 0
}

clean_up() {
  local group
  for group in "${background[@]}"; do kill -- "-$group" 2>/dev/null || true; done
  wait
  rm -rf "$scratch"
}
