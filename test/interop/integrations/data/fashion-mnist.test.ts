// starts processes
// Three nodes train on Parquet files that none of them has, or that only one has, while a node is killed and another joins.
import { existsSync, globSync, mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { FASHION_MNIST_DEBIAN } from '../../../../datasets/fashion-mnist.ts'
import { parseUri } from '../../../../datasets/index.ts'
import { openRecords } from '../../../../datasets/records/open-records.ts'
import { histogram, oneHotJob, readApplied } from '../../../faults/one-hot.ts'
import { Cluster, ended, jsonLines, until, Watch } from '../../../processes/cluster.ts'
import { startMinio } from '../../support/minio.ts'
import { findMinio, findPython, runPython } from '../../support/programs.ts'

const [python, program] = [findPython('pyarrow', 'PIL'), findMinio()]
const skip = python.skip || program.skip || (!existsSync(FASHION_MNIST_DEBIAN) && 'run apt-get install dataset-fashion-mnist')
const NUMBERED = 1200
const EPOCHS = 7

t.setTimeout(1_200_000)
t.test('training on Parquet survives a kill and a join', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const minio = await startMinio(program.path)
  t.teardown(() => minio.close())
  const files = join(cluster.folder, 'files')
  mkdirSync(files)
  await runPython(python.path, new URL('fashion-mnist.py', import.meta.url), [FASHION_MNIST_DEBIAN, files, String(NUMBERED)])
  for (const name of globSync('**/*.parquet', { cwd: files })) await minio.put(`data/${name}`, readFileSync(join(files, name)))

  const machine = { address: '127.0.0.1', enter: [], env: minio.env }
  let joined = 0
  // Their data root hides the local files from all nodes but the first.
  const joinOther = () => cluster.join(`node${++joined}`, ['--data-root', 's3://data/'], machine)
  const first = await cluster.join('first', [], machine)
  const others = await Promise.all([joinOther(), joinOther()])

  /** Replaces a node as soon as three trainers train, and waits until the new trainer is in the group. */
  async function disturb(job: string): Promise<Watch> {
    const watch = new Watch(first.client, job)
    await until('three trainers to train', () => watch.generations().at(-1) === 3 && watch.step() > 0, 300_000)
    await others.shift()!.kill()
    others.push(await joinOther())
    await until('the group to shrink and grow again', () => /3,(.*,)?2,(.*,)?3/.test(watch.generations().join()), 300_000)
    return watch
  }

  for (const [name, data] of Object.entries({ S3: ['s3://data/fashion'], 'one node': [join(files, 'fashion'), '--share-data'] })) {
    await t.test(`Fashion-MNIST from ${name} reaches 88 %`, async t => {
      await cluster.members(3)
      const steps = String(Math.ceil(60_000 / 120) * EPOCHS)
      const settings = ['--optimizer', 'adam', '--lr', '0.003', '--schedule', 'cosine', '--max-steps', steps, '--global-batch', '120']
      const flags = ['--model', 'mlp?hidden=256', '--epochs', String(EPOCHS), '--node', join(cluster.folder, 'first'), '--detach', '--json']
      const { child, output } = cluster.command(['train', '--data', ...data, ...settings, ...flags])
      await ended(child)
      const submitted = jsonLines(output()).find(line => line.type === 'submitted')
      t.match(submitted?.data, { samples: { train: 60_000, test: 10_000 }, inputs: [{ shape: [1, 28, 28] }], classes: 10 }, output())
      const watch = await disturb(submitted.job)
      await watch.over
      const { state, samples, accuracy } = await first.client.job(submitted.job)
      t.same({ state, samples }, { state: 'done', samples: 60_000 * EPOCHS })
      t.same([...watch.epochs().values()], Array(EPOCHS).fill({ committed: 60_000, duplicated: 0 }))
      t.ok(accuracy! >= 0.88, `the accuracy is ${accuracy}`)
    })
  }

  await t.test('the weights show that each sample of a source with several shuffle windows counts once', async t => {
    const options = '?input=number&label=target'
    const local = await openRecords(parseUri(join(files, 'numbers.parquet') + options), {})
    t.ok(local.train.blocks!.sizes.length > 2 * local.train.blocks!.perWindow, 'the source has several windows')
    await local.close()
    const model = await oneHotJob(join(cluster.folder, 'one-hot'), NUMBERED)
    const spec = { ...model, data: `s3://data/numbers.parquet${options}`, globalBatch: 12, lr: 12, epochs: 100_000 }
    await cluster.members(3)
    const { job } = await first.client.submit(spec)
    const watch = await disturb(job)
    await first.client.stop(job)
    await watch.over
    // The stop usually falls within an epoch, which one trainer then completes.
    const stopped = await readApplied(first.client, job, join(cluster.folder, 'stopped'))
    const epochs = stopped.epochs + 2
    const resumed = await first.client.submit({ ...spec, trainers: 1, epochs, resume: stopped.checkpoint })
    await new Watch(first.client, resumed.job).over
    t.same(histogram((await readApplied(first.client, resumed.job, join(cluster.folder, 'resumed'))).weights), { [epochs]: NUMBERED })
  })
})
