#!/usr/bin/env bash
# Writes the archive that stored-data.test.ts opens: a state folder and two run folders, made by a released version of gradmesh.
# Usage: write-fixture.sh CHECKOUT_OF_THE_RELEASE ARCHIVE.tar.gz
# The keys in the state folder belong to a throwaway mesh of one node.
set -euo pipefail
release=$(realpath "$1")
archive=$(realpath "$2")
cd "$(mktemp -d)"
export XDG_STATE_HOME=$PWD/state ORT_DISABLE_TELEMETRY=1
mesh() { node "$release/cli/launcher.mjs" "$@"; }
model=(--model 'mlp?hidden=4' --data 'digits?train=400&test=100' --batch 8 --lr 0.02)

mesh train "${model[@]}" --trainers 2 --steps 30 --out runs/allreduce
mesh train "${model[@]}" --trainers 2 --epochs 1 --strategy gossip --out runs/gossip

node "$release/cli/launcher.mjs" join --cpus 1 --no-mdns --listen /ip4/127.0.0.1/tcp/0 &
node=$!
trap 'kill $node 2>/dev/null || true' EXIT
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
mesh policy --memory 300
mesh train "${model[@]}" --epochs 1 --name finished --out finished
mesh train "${model[@]}" --epochs 100000 --checkpoint-every 10000000 --name interrupted --detach
until mesh jobs --json | grep interrupted | grep -q '"step":[1-9]'; do sleep 0.1; done
kill -TERM $node
wait $node

date +%s000 >written-at
tar --owner=0 --group=0 -czf "$archive" written-at runs state/gradmesh/node
