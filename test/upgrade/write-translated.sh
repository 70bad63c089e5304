#!/usr/bin/env bash
# Writes an archive with runs that only a migration can read, because later releases have other rules for their data or their state.
# Usage: write-translated.sh CHECKOUT_OF_THE_RELEASE ARCHIVE.tar.gz
# It takes 0.2.0, 0.3.0 and 0.4.0. The last two need their native addon. GRADMESH_PYTHON needs the packages of stopped-runs/tables.py.
set -euo pipefail
release=$(realpath "$1")
archive=$(realpath "$2")
sources=$(realpath "$(dirname "$0")/stopped-runs")
folder=$(mktemp -d)
cd "$folder"
export XDG_STATE_HOME=$PWD/state ORT_DISABLE_TELEMETRY=1 GRADMESH_MDNS=0
mesh() { node "$release/cli/launcher.mjs" "$@" --trainers 1; }
version=$(node -p "require('$release/package.json').version")
mkdir inputs runs resumed

# Keeps each model's predictions, and the weights that the release reaches when it resumes a copy of the run.
write_tables() {
  local name uri flags
  while read -r -u 3 name uri flags; do
    read -ra flags <<<"$flags"
    mesh train "${flags[@]}" --data "$uri" --batch 4 --lr 0.02 --epochs 1 --out "runs/$name"
    echo "$uri" >"resumed/$name.uri"
    mesh predict "runs/$name" --data "$uri" --out "resumed/$name.jsonl"
    cp -r "runs/$name" "copy-$name"
    mesh train --resume "copy-$name" --epochs 2
    cp "$(find "copy-$name/checkpoints" -name state.safetensors | sort | tail -1)" "resumed/$name.safetensors"
  done 3< <("$GRADMESH_PYTHON" -W ignore "$sources/tables.py" "$version")
}

# Does the same for layout.py, which it interrupts in its second epoch.
write_layout() {
  mkdir "$1"
  cp "$sources/layout.py" "$1"
  STEP_SECONDS=0.3 env -C "$1" node "$release/cli/launcher.mjs" train layout.py "${@:2}" --trainers 1 --python "$GRADMESH_PYTHON" \
    --log-every 1 --out "$PWD/runs/$1" &
  local command=$!
  until grep -qs '"step":16,' "runs/$1/metrics.jsonl"; do
    kill -0 $command
    sleep 0.1
  done
  kill -INT $command
  wait $command || [ $? = 130 ]
  cp -r "runs/$1" "$1/resumed"
  mesh train --resume "$1/resumed" --python "$GRADMESH_PYTHON"
  cp "$1/resumed/model.safetensors" "resumed/$1.safetensors"
}

[ "$version" = 0.4.0 ] || write_tables
[ "$version" = 0.2.0 ] || write_layout layout
[ "$version" != 0.4.0 ] || write_layout best --keep-best loss
[ "$version" != 0.4.0 ] || write_layout diloco --strategy diloco --strategy-option h=4 --strategy-option outer-momentum=0.5
rm -rf runs/*/{tensorboard,printed}
tar --owner=0 --group=0 -czf "$archive" inputs runs resumed
rm -rf "$folder"
