#!/usr/bin/env bash
# Writes an archive that stored-data.test.ts opens: a state folder and run folders, made by a released version of gradmesh.
# Usage: write-fixture.sh CHECKOUT_OF_THE_RELEASE ARCHIVE.tar.gz
# From 0.2.0 on, the checkout needs its native addon, and GRADMESH_PYTHON must name a Python with PyTorch and onnx.
# From 0.3.0 on, that Python also needs transformers and accelerate, and from 0.5.0 on pytorch-lightning.
# The keys in the state folders belong to throwaway meshes of one node.
set -euo pipefail
release=$(realpath "$1")
archive=$(realpath "$2")
sources=$(realpath "$(dirname "$0")/stopped-runs")
folder=$(mktemp -d)
cd "$folder"
export XDG_STATE_HOME=$PWD/state ORT_DISABLE_TELEMETRY=1 GRADMESH_MDNS=0
mesh() { node "$release/cli/launcher.mjs" "$@"; }
version=$(node -p "require('$release/package.json').version")
digits=(--data 'digits?train=400&test=100' --batch 8 --lr 0.02)
model=(--model 'mlp?hidden=4' "${digits[@]}")
contents=(written-at runs state/gradmesh/node)

# Adds runs of an exported ONNX file, a PyTorch module and a table, and the predictions that the release makes with the last one.
write_runs_of_own_models() {
  mkdir inputs
  contents+=(inputs)
  cat >inputs/net.py <<'PY'
from torch import nn


def build():
    return nn.Sequential(nn.AvgPool2d(7), nn.Linear(4, 4), nn.BatchNorm2d(1), nn.ReLU(), nn.Flatten(), nn.Linear(16, 10))
PY
  # The exporter transposes and renames the weight of the first linear layer, which the reader has to undo.
  PYTHONPATH=inputs "$GRADMESH_PYTHON" -B -W ignore -c "import net, torch
torch.onnx.export(net.build(), torch.zeros(2, 1, 28, 28), 'inputs/net.onnx', dynamo=False, input_names=['x'], dynamic_axes={'x': [0]})"
  node -e "console.log('size,colour,label')
for (let i = 0; i < 400; i++) console.log([i % 11 ? i % 37 : '', ['red', 'green', 'blue'][i % 3], i % 37 > 18 ? 'large' : 'small'].join())" >inputs/table.csv
  mesh train --model inputs/net.onnx "${digits[@]}" --trainers 1 --epochs 1 --optimizer adam --out runs/onnx
  mesh train --model inputs/net.py:build "${digits[@]}" --trainers 1 --epochs 1 --python "$GRADMESH_PYTHON" --out runs/pytorch
  mesh train --model 'mlp?hidden=4' --data inputs/table.csv --batch 8 --lr 0.02 --trainers 1 --epochs 1 --out runs/table
  mesh predict runs/table --data inputs/table.csv --trainers 1 --out inputs/predictions.jsonl
  rm -rf inputs/__pycache__
}

# Interrupts a run in the middle of its second epoch, and keeps the weights that the release reaches when it resumes a copy of that run.
write_stopped_run() {
  local name=$1 flags=(--trainers 1 --python "$GRADMESH_PYTHON")
  # A folder of its own keeps the other files out of a script's project.
  mkdir -p "$name" resumed
  cp "$sources/$name.py" "$name"
  STEP_SECONDS=0.5 env -C "$name" node "$release/cli/launcher.mjs" train "${@:2}" "${flags[@]}" --log-every 1 --out "$PWD/runs/$name" &
  local command=$!
  until grep -qs '"step":15,' "runs/$name/metrics.jsonl"; do
    kill -0 $command
    sleep 0.1
  done
  kill -INT $command
  wait $command || [ $? = 130 ]
  cp -r "runs/$name" "$name/resumed"
  mesh train --resume "$name/resumed" "${flags[@]}"
  cp "$name/resumed/model.safetensors" "resumed/$name.safetensors"
}

write_stopped_runs() {
  contents+=(resumed)
  # Release 0.3.0 stores these two options for a script and ignores them.
  local ignored=()
  [ "$version" != 0.3.0 ] || ignored=(--warm-up 1000 --optimizer-option weightDecay=0.5)
  write_stopped_run script script.py "${ignored[@]}"
  write_stopped_run trainer trainer.py
  write_stopped_run module --model module.py:build --epochs 3 --batch 8 --lr 0.02
}

# Adds a stopped run of growing.py, and a state folder whose node was stopped under that script and has the device time of a deleted job.
write_growing_script() {
  write_stopped_run growing growing.py --ranks 2
  cp growing/resumed/project-files/summary.json resumed/growing.json
  contents+=(script-node usage.jsonl)
  local on=(--node "$PWD/script-node")
  STEP_SECONDS=0.5 node "$release/cli/launcher.mjs" join --cpus 1 --listen /ip4/127.0.0.1/tcp/0 --state-dir script-node --python "$GRADMESH_PYTHON" &
  node=$!
  until mesh status "${on[@]}" >/dev/null 2>&1; do sleep 0.2; done
  mesh train "${model[@]}" "${on[@]}" --epochs 100000 --checkpoint-every 10000000 --name deleted --detach
  until mesh usage "${on[@]}" --json | grep -q '"deviceSeconds":[1-9]'; do sleep 0.5; done
  mesh stop deleted "${on[@]}"
  mesh rm deleted "${on[@]}"
  mkdir project
  cp "$sources/growing.py" project
  (cd project && mesh train growing.py "${on[@]}" --ranks 2 --log-every 1 --name growing --detach)
  until grep -qs '"step":15,' "$(dirname script-node/jobs/*/snapshots)/events.jsonl"; do sleep 0.1; done
  mesh usage "${on[@]}" --json >usage.jsonl
  kill -TERM $node
  wait $node
}

# Adds the state folder of a node that has finished tidying.py for another one, which is excluded, so that there is no original.
write_tidying_script() {
  contents+=(tidying-node)
  local join=(join --detach --listen /ip4/127.0.0.1/tcp/0 --python "$GRADMESH_PYTHON")
  mesh "${join[@]}" --cpus 1 --state-dir tidying-node --label role=trainer
  mkdir tidying
  cp "$sources/tidying.py" tidying
  echo stale >tidying/stale.txt
  mesh "${join[@]}" --cpus 1 --state-dir submitter --invite "$(mesh invite --node ./tidying-node)"
  (cd tidying && mesh train tidying.py --node ../submitter --where role=trainer --name tidying --out "$folder/runs/tidying" -- "$folder/results")
  mesh leave --node ./submitter
  mesh join --stop --state-dir tidying-node
  rm tidying-node/node.log
}

# Adds a state with the values that JSON lacks, and so many actors of one type that they move into partitions.
write_typed_and_partitioned_actors() {
  cat >boxes.ts <<'TS'
import { actor } from 'gradmesh'

const state = { '~standard': { version: 1, vendor: 'fixture', validate: (state = {}) => ({ value: state }) } }
const typed = [5n, new Date('2026-01-31T12:00:00Z'), new Set([1, 2]), new Map([['key', 1]]), Float32Array.of(0.5, 1)]
const calls = {
  put: ({ state }, value) => void (state.value = value),
  putTyped: ({ state }) => void (state.value = typed),
  get: ({ state }) => state.value,
  epoch: ({ epoch }) => epoch
}
export const Single = actor('single', { state, calls })
export const Many = actor('many', { state, calls })
TS
  mesh deploy boxes.ts
  mesh call single/typed putTyped
  node --input-type=module <<JS
import { ControlClient } from '$release/cli/control/client.ts'

const { actors } = new ControlClient('state/gradmesh/node/control.sock')
const call = (i, method, argument) => actors.call('many/k' + i, method, argument, { deadline: 60_000 })
for (let i = 0; i < 1000; i += 20) await Promise.all(Array.from({ length: 20 }, (_, j) => call(i + j, 'put', i + j)))
for (let i = 0; i < 1000; i++) while ((await call(i, 'epoch', 0)) < 2 ** 28) await new Promise(resolve => setTimeout(resolve, 100))
JS
  mesh call many/typed putTyped
}

trap 'kill ${node-} 2>/dev/null || true' EXIT
[[ $version = 0.[1-5].0 ]] || write_tidying_script
[[ $version = 0.[1234].0 ]] || write_stopped_run unchanged unchanged.py
[[ $version = 0.[123].0 ]] || write_growing_script
mesh train "${model[@]}" --trainers 2 --steps 30 --out runs/allreduce
mesh train "${model[@]}" --trainers 2 --epochs 1 --strategy gossip --out runs/gossip
[ "$version" = 0.1.0 ] || write_runs_of_own_models
[[ $version = 0.[12].0 ]] || write_stopped_runs

node "$release/cli/launcher.mjs" join --cpus 1 --no-mdns --listen /ip4/127.0.0.1/tcp/0 &
node=$!
until mesh status >/dev/null 2>&1; do sleep 0.2; done
cat >counter.ts <<'TS'
import { actor } from 'gradmesh'

const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'fixture', validate } },
  calls: { add: ({ state }, by: number) => (state.n += by) }
})
TS
mesh deploy counter.ts
mesh call counter/a add 41
[ "$version" = 0.1.0 ] || write_typed_and_partitioned_actors
mesh policy --memory 300
mesh train "${model[@]}" --epochs 1 --name finished --out finished
mesh train "${model[@]}" --epochs 100000 --checkpoint-every 10000000 --name interrupted --detach
until mesh jobs --json | grep interrupted | grep -q '"step":[1-9]'; do sleep 0.1; done
kill -TERM $node
wait $node

# Python's warnings name the folder in which this machine has its packages.
find runs -path '*/printed/*' -type f -exec sed -i 's|^/.*/site-packages/||' {} +
# A bundle's comments name the folder of the packages, and a private folder links to this machine's files around the project.
find state -path '*/node_modules/gradmesh/*.mjs' -exec sed -i -E -e 's|(\.\./)+[^ "]*/node_modules/|node_modules/|' \
  -e "s|(\.\./)+${release#/}/||" {} +
find . -path './*-node/*' -type l -lname '/*' -delete
date +%s000 >written-at
tar --owner=0 --group=0 -czf "$archive" "${contents[@]}"
# The runs name files in this folder, which a test must not find.
rm -rf "$folder"
