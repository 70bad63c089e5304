// starts processes
import { createWriteStream } from 'node:fs'
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { fileURLToPath } from 'node:url'
import t, { type Test } from 'tap'
import { readSafetensors } from '../../../training/checkpoint/safetensors.ts'
import type { JobSpec } from '../../../training/index.ts'
import { OWN_DATA } from '../../../training/names/pytorch.ts'
import { SplitJob } from '../../faults/parts.ts'
import { Cluster } from '../../processes/cluster.ts'
import { defaults } from '../../processes/defaults.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(1_800_000)

const SAMPLES = 1201
const model = fileURLToPath(new URL('../fixtures/parts/paced_decoder.py', import.meta.url))
/** The job has one epoch, so it writes no checkpoint before its end. Its last step has one sample. */
const base: JobSpec = { ...defaults, model, data: OWN_DATA, globalBatch: 12, lr: 0.002, optimizer: { name: 'sgd', clipNorm: 1 } }

t.test('split models survive the loss of their parts, and end as one process does', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const paceFile = join(cluster.folder, 'pace')
  const node = await cluster.join('a', ['--cpus', '4', '--python', python], {
    address: '127.0.0.1',
    enter: [],
    env: { PACE_FILE: paceFile }
  })

  async function train(spec: Partial<JobSpec>, disturb?: (job: SplitJob) => Promise<void>) {
    const job = new SplitJob([node], (await node.client.submit({ ...base, ...spec })).job)
    if (disturb !== undefined) {
      await writeFile(paceFile, '')
      await disturb(job).finally(() => rm(paceFile))
    }
    await job.over
    const { state, message } = await node.client.job(job.job)
    if (state !== 'done') throw new Error(`the job ended as ${state}: ${message}`)
    const path = join(cluster.folder, `${job.job}.safetensors`)
    await pipeline(node.client.file(job.job, 'model.safetensors'), createWriteStream(path))
    return { job, tensors: (await readSafetensors(path)).tensors }
  }

  const { tensors: expected } = await train({})
  async function endsAsOneProcess(t: Test, ...run: Parameters<typeof train>): Promise<SplitJob> {
    const { job, tensors } = await train(...run)
    const differences = [...expected].flatMap(([name, { data }]) =>
      [...data].map((value, i) => Math.abs(value - tensors.get(name)!.data[i]!))
    )
    t.ok(Math.max(...differences) < 1e-5, `the parameters differ by ${Math.max(...differences)}`)
    t.same([...job.epochs().values()], [{ committed: SAMPLES, duplicated: 0 }])
    return job
  }

  for (const split of [{ shard: 2 }, { pipeline: 2 }]) {
    await t.test(`two replicas with --${Object.keys(split)} lose no step when different parts are killed`, async t => {
      const job = await endsAsOneProcess(t, { ...split, trainers: 4 }, async job => {
        await job.trains(4)
        await job.kill([0, 0])
        await job.trains(4)
        await job.kill([0, 1], [1, 0])
        await job.trains(4)
      })
      t.same(job.losses(), [])
      t.equal(job.events.filter(e => e.type === 'checkpoint' && e.step < Math.ceil(SAMPLES / 12)).length, 0, 'no checkpoint was used')
    })
  }

  await t.test('a single replica returns to its checkpoint, and says how many steps it has lost', async t => {
    const job = await endsAsOneProcess(t, { shard: 2, trainers: 2, checkpointEvery: 7 }, async job => {
      await job.passesCheckpoint()
      await job.kill([0, 1])
      await job.trains(2)
    })
    t.match(job.losses(), [{ step: 7, lost: Number }])
  })
})
