// `npm run test:gpu` runs the tests on the software GPU that take too long for CI.
import { execFile } from 'node:child_process'
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import type { JobEvent } from '../node/service-types.ts'
import { oneHotJob, readApplied } from '../test/faults/one-hot.ts'
import { checkCopies, checkLosses, RESULT_BYTES, startGpuNode, writeSmallModel } from '../test/interop/support/device-runs.ts'
import { findSoftwareGpu, standInGpu } from '../test/interop/support/software-gpu.ts'
import { defaults } from '../test/processes/defaults.ts'
import { train } from '../test/processes/embedded.ts'
import type { JobSpec } from '../training/index.ts'

const LAUNCHER = fileURLToPath(new URL('../cli/launcher.mjs', import.meta.url))
const [STEPS, BATCH] = [4, 2]
/** The largest difference from the CPU's loss, as a fraction of it. */
const TOLERANCE = 1e-4

const CASES = [
  { model: 'resnet20', data: 'digits?train=32&test=2', sampleBytes: 4 * (28 * 28 + 1), flags: ['--lr', '0.001'] },
  { model: 'gpt-nano', data: 'fables?train=32&test=2&length=16', sampleBytes: 4 * 2 * 16, flags: ['--optimizer', 'adamw', '--lr', '0.001'] }
]

const gpu = findSoftwareGpu()
t.setTimeout(1_800_000)
for (const { model, data, sampleBytes, flags } of CASES) {
  await t.test(`${model} trains with only its batches crossing the bus`, { skip: gpu.skip, timeout: 900_000 }, async t => {
    const folder = t.testdir()
    const env = { ...process.env, ...gpu.env, ...standInGpu(join(folder, 'bin')), XDG_STATE_HOME: join(folder, 'state') }
    /** `job` starts with the flag that names the run's folder. */
    const meshTrain = async (device: string, ...job: string[]): Promise<JobEvent[]> => {
      const args = [LAUNCHER, 'train', '--embedded', '--where', `device=${device}`, ...job]
      const { stdout } = await promisify(execFile)(process.execPath, args, { env })
      t.comment(stdout)
      t.equal(stdout.includes('copied to GPUs'), device === 'gpu', 'the summary gives the copies of a GPU')
      const lines = (await readFile(join(job[1]!, 'metrics.jsonl'), 'utf8')).trim().split('\n')
      return lines.map(line => JSON.parse(line))
    }
    const job = ['--model', model, '--data', data, '--trainers', '1', '--batch', `${BATCH}`, '--log-every', '1', ...flags]
    const events = await meshTrain('gpu', '--out', join(folder, 'gpu'), ...job, '--steps', `${STEPS}`)
    const resumed = await meshTrain('cpu', '--resume', join(folder, 'gpu'), '--steps', `${2 * STEPS}`)
    const expected = await meshTrain('cpu', '--out', join(folder, 'cpu'), ...job, '--steps', `${2 * STEPS}`)
    const training = (events: JobEvent[]) => events.filter(e => e.type === 'metrics')
    checkLosses(t, training(events), expected, TOLERANCE)
    checkLosses(t, training(resumed), expected, TOLERANCE, "the losses after resuming the GPU's run on a CPU")
    checkCopies(t, events, 1, () => ({ up: BATCH * sampleBytes, down: RESULT_BYTES }))
  })
}

await t.test('gossip and synchronized batch normalization give the losses of the CPU', { skip: gpu.skip, timeout: 900_000 }, async t => {
  const folder = t.testdir()
  const node = await startGpuNode(t, folder, 'first')
  await startGpuNode(t, folder, 'second', node)
  const base = { model: writeSmallModel(folder), data: 'digits?train=24&test=8', batch: 4, wait: true }
  const compare = async (name: string, spec: Partial<JobSpec>) => {
    const on = async (device: string) => (await train(node, { ...base, ...spec, where: { device } })).events
    const events = await on('gpu')
    checkLosses(t, events, await on('cpu'), TOLERANCE, `the losses of ${name}`)
    return events
  }
  // A trainer without neighbours exchanges nothing.
  const perStep = { up: 4 * base.batch * (28 * 28 + 1), down: RESULT_BYTES }
  checkCopies(t, await compare('gossip', { strategy: 'gossip', optimizer: { name: 'adamw', epsilon: 1e-4 } }), 1, () => perStep)
  await compare('synchronized batch normalization', { trainers: 2, syncBatchNorm: true })
})

await t.test('gossip between two GPUs loses no update and no average', { skip: gpu.skip, timeout: 900_000 }, async t => {
  const folder = t.testdir()
  const node = await startGpuNode(t, folder, 'first')
  await startGpuNode(t, folder, 'second', node)
  const [samples, batch] = [160, 4]
  const spec = { ...(await oneHotJob(join(folder, 'data'), samples)), epochs: 2, batch, lr: batch, logEvery: 1, checkpointEvery: 7 }
  const { job, events } = await train(node, { ...spec, strategy: 'ad-psgd', trainers: 2, wait: true, where: { device: 'gpu' } })
  const applied = batch * events.filter(event => event.type === 'metrics').length
  // The strategy keeps the mean of the two replicas, each of whose weights counts the applications of one sample.
  const held = 2 * (await readApplied(node, job, join(folder, 'run'))).weights.reduce((sum, weight) => sum + weight, 0)
  t.ok(applied >= 2 * samples && Math.abs(held - applied) < 0.01, `the mean holds ${held} of ${applied} samples`)
})

await t.test('local SGD continues when a GPU joins and leaves in the middle of a round', { skip: gpu.skip, timeout: 900_000 }, async t => {
  const folder = t.testdir()
  const first = await startGpuNode(t, folder, 'first')
  const { job } = await first.submit({
    ...{ ...defaults, model: writeSmallModel(folder), batch: 8, epochs: 100_000, trainers: { min: 1, max: 2 }, onSplit: 'continue' },
    ...{ strategy: 'local-sgd', strategyOptions: { h: 7 }, where: { device: 'gpu' } }
  })
  const events = first.follow(job)[Symbol.asyncIterator]()
  /** Waits for a generation of `size` trainers, and returns the mean of the next losses that they report. */
  const meanLoss = async (size: number, skipped = 0) => {
    const losses: number[] = []
    for (let started = false; losses.length < skipped + 20;) {
      const { value: event, done } = await events.next()
      if (done) throw new Error(`the job has ended: ${(await first.job(job)).message}`)
      if (event.type === 'generation') started = event.members.length === size
      if (event.type === 'metrics' && started) losses.push(event.loss)
    }
    return losses.slice(skipped).reduce((a, b) => a + b) / 20
  }
  const alone = await meanLoss(1, 100)
  const second = await startGpuNode(t, folder, 'second', first)
  const joined = await meanLoss(2)
  await second.close()
  const left = await meanLoss(1)
  t.ok(alone < 1.6, `the first trainer has lowered the loss from 2.3 to ${alone}`)
  t.ok(joined < 1.2 * alone, `both start from its parameters, with a loss of ${joined}`)
  t.ok(left < 1.2 * alone, `it continues from the last round, with a loss of ${left}`)
  await first.stop(job)
  await events.return?.()
})
