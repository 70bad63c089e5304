import { mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { distance, runAlone, script } from '../fixtures/attach/helpers.ts'
import { largestDifference, Replica, samples } from '../support/parts-replica.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
const hugging = findPython('torch', 'transformers', 'accelerate')
const lightning = findPython('torch', 'pytorch_lightning')
const fixture = (name: string) => fileURLToPath(new URL(`../fixtures/parts/${name}`, import.meta.url))
const readJson = (path: string) => JSON.parse(readFileSync(path, 'utf8'))

t.test('a sharded script gives the results of one process, also after an interrupted step and the death of a part', { skip }, async t => {
  const [folder, model] = [t.testdir(), fixture('shard_script.py')]
  const replica = new Replica(python, folder, { model, scriptArgs: [], shard: 2, recompute: true })
  t.teardown(() => replica.close())
  await Promise.all([runAlone(python, folder, [model, 'alone.json']), replica.start()])
  const batch = (step: number) => ({ ...samples([[0, 1, 2, 3, 4], [5, 6, 7, 8, 9], [10]][step % 3]!), epoch: Math.floor(step / 3) })
  const alone = () => replica.members[0]!.engine.forwardBackward(batch(replica.steps))
  // The script has just validated the model when the next step is interrupted.
  for (const step of [0, 1, 2]) await replica.step(batch(step))

  const interrupted = t.rejects(alone(), { name: 'AbortedError' }, 'a part whose mate never starts the step')
  await replica.members[1]!.engine.replica!.gradientSquares('host')
  await Promise.all([replica.join(), interrupted])
  // A trainer has its engine load the arenas in every generation.
  await replica.download()
  for (const { engine } of replica.members)
    for (const arena of ['parameters', 'optimizer'] as const) engine.device.resident!.invalidate(arena)
  await replica.step(batch(3))
  t.notMatch(replica.log.join('\n'), /restarting the script, because (?!its first run)/, 'a new generation alone restarts no script')

  await replica.download()
  const widowed = t.rejects(alone(), { name: 'AbortedError' }, 'a part whose mate dies')
  await Promise.all([replica.replace(1), widowed])
  await replica.join()

  // A replica that gets no samples in the first step of a generation only applies the gradients of the others.
  await replica.compute(batch(4))
  await replica.download()
  await replica.replace(1)
  await replica.join()
  await replica.update()

  await replica.download()
  await replica.replace(1)
  await replica.join()
  const restarts = () => replica.log.filter(line => line.includes('another trainer of its replica starts it')).length
  const before = restarts()
  await Promise.all(replica.members.map(({ engine }) => engine.replica!.connect!()))
  t.equal(restarts(), before + 1, 'a script can restart for its new mate before it joins a device group')
  await replica.step(batch(5))
  t.equal(restarts(), before + 1)

  await replica.download()
  const out = join(folder, 'out')
  mkdirSync(out)
  const files = await Promise.all(replica.members.map(({ engine, arenas }) => engine.export(out, arenas.parameters, {})))
  t.same(files, [['model.safetensors'], []])
  const difference = largestDifference(readJson(replica.outputFile('result.json')), readJson(join(folder, 'alone.json')))
  t.ok(difference < 1e-5, `the results differ by ${difference}`)
  t.equal(replica.log.filter(line => line.startsWith('epoch 0 starts')).length, 1, 'only the first part prints')
})

/** Takes all steps of a job whose epochs have `count` samples, and writes its results into a folder. */
async function runToEnd(replica: Replica, folder: string, { count, batch, steps }: { count: number; batch: number; steps: number }) {
  const perEpoch = Math.ceil(count / batch)
  for (let step = 0; step < steps; step++) {
    const start = (step % perEpoch) * batch
    const ids = Array.from({ length: Math.min(batch, count - start) }, (_, i) => start + i)
    await replica.step({ ...samples(ids), epoch: Math.floor(step / perEpoch) })
  }
  await replica.download()
  mkdirSync(folder)
  return (await Promise.all(replica.members.map(({ engine, arenas }) => engine.export(folder, arenas.parameters, {}))))[0]!
}

t.test(
  "Hugging Face's Trainer trains in three shards as the stock one does, and saves the whole model",
  { skip: hugging.skip },
  async t => {
    const [folder, model] = [t.testdir(), script('hf_trainer.py')]
    const replica = new Replica(python, folder, { model, scriptArgs: ['--epochs', '2'], shard: 3, recompute: true })
    t.teardown(() => replica.close())
    const [stock] = await Promise.all([runAlone(python, join(folder, 'stock'), [model, '--epochs', '2', '--stock']), replica.start()])
    const files = await runToEnd(replica, join(folder, 'run'), { count: 50, batch: 8, steps: 12 })
    t.ok(files.includes('pretrained/model.safetensors.index.json'), files.join(' '))
    const difference = distance(replica.outputFile('values.json'), stock)
    t.ok(difference < 1e-5, `the weights differ by ${difference}`)
  }
)

t.test('a Lightning module trains in shards as with the stock Trainer', { skip: lightning.skip }, async t => {
  const [folder, model] = [t.testdir(), script('lightning_module.py')]
  const replica = new Replica(python, folder, { model, scriptArgs: [], shard: 2 })
  t.teardown(() => replica.close())
  const [stock] = await Promise.all([runAlone(python, join(folder, 'stock'), [model, '--stock']), replica.start()])
  await runToEnd(replica, join(folder, 'run'), { count: 57, batch: 8, steps: 24 })
  const difference = distance(replica.outputFile('values.json'), stock)
  t.ok(difference < 1e-5, `the weights differ by ${difference}`)
})
