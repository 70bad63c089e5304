import { mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster } from '../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../fixtures/attach/helpers.ts'
import { largestDifference, Replica, samples } from '../support/parts-replica.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
const hugging = findPython('torch', 'transformers', 'accelerate')
const readJson = (path: string) => JSON.parse(readFileSync(path, 'utf8'))

/** Returns the batch of a replica's next step, in epochs of `count` samples. */
function nextBatch({ steps }: Replica, count: number, size: number) {
  const perEpoch = Math.ceil(count / size)
  const start = (steps % perEpoch) * size
  return { ...samples(Array.from({ length: Math.min(size, count - start) }, (_, i) => start + i)), epoch: Math.floor(steps / perEpoch) }
}

async function exportInto(replica: Replica, folder: string): Promise<string[][]> {
  await replica.download()
  mkdirSync(folder)
  return await Promise.all(replica.members.map(({ engine, arenas }) => engine.export(folder, arenas.parameters, {})))
}

t.test(
  'a script in stages gives the results of one process, also after an interrupted step and the death of a stage',
  { skip },
  async t => {
    const [folder, model] = [t.testdir(), fileURLToPath(new URL('../fixtures/parts/pipeline_script.py', import.meta.url))]
    const replica = new Replica(python, folder, { model, scriptArgs: [], pipeline: 3 })
    t.teardown(() => replica.close())
    await Promise.all([runAlone(python, folder, [model, 'alone.json']), replica.start()])
    const batch = () => nextBatch(replica, 11, 5)
    const abandoned = () => [0, 2].map(part => t.rejects(replica.members[part]!.engine.forwardBackward(batch()), { name: 'AbortedError' }))
    const outcomes = await replica.step(batch())
    t.equal(new Set(outcomes.map(({ denominator, lossSum }) => `${denominator} ${lossSum.toFixed(6)}`)).size, 1, 'all stages know the loss')

    const interrupted = abandoned()
    await replica.members[1]!.engine.replica!.gradientSquares('host')
    await Promise.all([replica.join(), ...interrupted])
    while (replica.steps < 4) await replica.step(batch())
    t.notMatch(replica.log.join('\n'), 'restarting', 'a new generation alone restarts no script')

    await replica.download()
    const widowed = abandoned()
    await replica.replace(1)
    await Promise.all([replica.join(), ...widowed])
    while (replica.steps < 6) await replica.step(batch())

    const out = join(folder, 'out')
    t.same(await exportInto(replica, out), [['model.safetensors'], [], []])
    const difference = largestDifference(readJson(replica.outputFile('result.json')), readJson(join(folder, 'alone.json')))
    t.ok(difference < 1e-5, `the results differ by ${difference}`)
    const printed = replica.log.filter(line => line.startsWith('the last micro-batch'))
    t.match(printed.join('\n'), /^(the last micro-batch had the loss \d.*\n?){2}$/, 'only one stage prints')
  }
)

t.test('a split script with a GradScaler is refused if its replicas take local steps', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const model = fileURLToPath(new URL('../fixtures/parts/pipeline_script.py', import.meta.url))
  const flags = ['--python', python, '--pipeline', '2', '--trainers', '2', '--strategy', 'local-sgd', '--out', join(cluster.folder, 'run')]
  t.match(await mesh(cluster, ['train', model, ...flags]), { code: 2, output: /cannot take local steps with a GradScaler; use bfloat16/ })
})

t.test("Hugging Face's Trainer trains in two stages as the stock one does, and saves the whole model", { skip: hugging.skip }, async t => {
  const [folder, model] = [t.testdir(), script('hf_trainer.py')]
  const replica = new Replica(python, folder, { model, scriptArgs: ['--epochs', '2'], pipeline: 2, recompute: true })
  t.teardown(() => replica.close())
  const [stock] = await Promise.all([runAlone(python, join(folder, 'stock'), [model, '--epochs', '2', '--stock']), replica.start()])
  while (replica.steps < 12) await replica.step(nextBatch(replica, 50, 8))
  const [files] = await exportInto(replica, join(folder, 'run'))
  t.ok(files!.includes('pretrained/model.safetensors.index.json'), files!.join(' '))
  const difference = distance(replica.outputFile('values.json'), stock)
  t.ok(difference < 1e-5, `the weights differ by ${difference}`)
})
