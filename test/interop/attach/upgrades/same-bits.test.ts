// Runs the same seeded jobs under this release and the one before it.
import { hash } from 'node:crypto'
import { globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { machineWithAddon, releasesUnavailable } from '../../../upgrade/released-nodes.ts'
import { script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const TIMEOUT_MS = 1_200_000
t.setTimeout(TIMEOUT_MS)

const BUILT_IN = '--model mlp?hidden=16 --data digits?train=400&test=100 --batch 8 --lr 0.02 --epochs 2'
// The releases differ in the default length of a short job's rounds.
const LOCAL_STEPS = '--strategy local-sgd --strategy-option h=4'
// The order of a sum can change its bits only if it has at least three terms.
const JOBS = {
  'a built-in model with allreduce': `${BUILT_IN} --trainers 3`,
  'a built-in model with local SGD': `${BUILT_IN} --trainers 3 ${LOCAL_STEPS}`,
  'a script with allreduce': 'plain.py --trainers 3',
  'a script with local SGD': `plain.py --trainers 3 ${LOCAL_STEPS}`,
  'a sharded script': 'one_cycle.py --trainers 2 --shard 2',
  'a sharded model': '--model ../parts/shard_tagger.py:build --batch 4 --lr 0.02 --epochs 2 --trainers 3 --shard 3'
}

/** With local steps, a checkpoint's other arrays, such as `@optimizer`, are those of whichever trainer has written it. */
function weightsIn(file: string): Record<string, string> {
  const bytes = readFileSync(file)
  const start = 8 + bytes.readUInt32LE(0)
  const tensors = Object.entries<any>(JSON.parse(bytes.toString('utf8', 8, start))).filter(([name]) => !/^(@|__metadata__)/.test(name))
  return Object.fromEntries(
    tensors.map(([name, { data_offsets: at }]) => [name, hash('sha256', bytes.subarray(start + at[0], start + at[1]))])
  )
}

t.test('seeded jobs give the bits of release 0.8.0', { skip: python.skip || releasesUnavailable }, async t => {
  t.setTimeout(TIMEOUT_MS)
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const released = machineWithAddon(cluster, '0.8.0')
  let runs = 0
  async function train(flags: string, launcher?: string) {
    const out = join(cluster.folder, `run-${runs++}`)
    const words = ['train', ...flags.split(' '), '--seed', '5', '--python', python.path, '--out', out]
    const { child, output } = cluster.command(words, {}, ['env', '-C', script('.')], launcher)
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    // A built-in model is exported as ONNX, and its last checkpoint has the same weights.
    const file = flags.startsWith(BUILT_IN) ? 'checkpoints/*/state.safetensors' : 'model.safetensors'
    return weightsIn(join(out, globSync(file, { cwd: out }).sort().at(-1)!))
  }

  for (const [name, flags] of Object.entries(JOBS)) {
    const expected = await train(flags, released.launcher)
    t.ok(Object.keys(expected).length > 0)
    t.strictSame(await train(flags), expected, name)
  }
})
