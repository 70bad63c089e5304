// starts processes
// Opens the PyTorch runs among the fixtures of test/upgrade.
import { readdirSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { readSafetensors } from '../../actors/training/checkpoint/safetensors.ts'
import { readConfig } from '../../library/run-folder.ts'
import { assertResumes, mesh, unpack } from '../upgrade/fixtures.ts'
import { findPython } from './programs.ts'

const python = findPython('torch')
const huggingFace = findPython('torch', 'transformers', 'accelerate')

t.test('a PyTorch run of release 0.2.0 resumes from the code in its folder', { skip: python.skip }, async t => {
  await assertResumes(t, await unpack(t, '0.2.0'), 'pytorch', ['--python', python.path])
})

// Their code is in test/upgrade/stopped-runs. Each has three epochs of 12 steps and 93 samples.
const STOPPED_RUNS = [
  { name: 'script', what: 'script with a shuffled loader and dropout', python },
  { name: 'trainer', what: "script with Hugging Face's Trainer", python: huggingFace },
  { name: 'module', what: "model's file with its own dataset", python }
]

for (const { name, what, python } of STOPPED_RUNS) {
  t.test(`a ${what} that release 0.3.0 stopped within an epoch reaches that release's weights`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, '0.3.0')
    const run = join(cluster.folder, 'runs', name)
    const stoppedAt = Math.max(...readdirSync(join(run, 'checkpoints')).map(Number))
    t.ok(stoppedAt > 12 && stoppedAt < 24, `the run was stopped at step ${stoppedAt}`)

    const events = await mesh(cluster, 'train', '--resume', run, '--python', python.path)
    t.match(events.at(-1), { type: 'result', state: 'done', step: 36 })
    t.equal(events.find(event => event.type === 'metrics').step, stoppedAt + 1)
    const committed = events.filter(event => event.type === 'epoch').map(event => event.committed)
    t.same(committed, [93, 93])

    const { spec } = readConfig(run)
    t.same([spec.epochs, spec.globalBatch ?? spec.batch, spec.optimizer], [3, 8, undefined], 'config.json now records what ran')

    const { tensors: found } = await readSafetensors(join(run, 'model.safetensors'))
    const { tensors: released } = await readSafetensors(join(cluster.folder, 'resumed', `${name}.safetensors`))
    t.same([...found.keys()].sort(), [...released.keys()].sort())
    const differences = [...released].flatMap(([key, { data }]) =>
      Array.from(data, (value, i) => Math.abs(value - found.get(key)!.data[i]))
    )
    const difference = Math.max(...differences)
    t.ok(difference < 1e-5, `the weights differ by ${difference}`)
  })
}
