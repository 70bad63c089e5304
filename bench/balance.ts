/**
 * Measures what one slow trainer costs, with and without `--balance`.
 *
 *   npm run bench -- balance [--slowdown 3] [--model lenet] [--data digits] [--global-batch 256] [--seconds 5] [--sample-ms N] [--json]
 *
 * Two nodes on loopback have one trainer each, and one of the two engines is slowed down. The ideal throughput is the sum of what the two
 * trainers reach alone, with their batch size of an even split and without any exchange. With `--sample-ms`, both trainers instead wait
 * for simulated devices, the faster of which takes that time per sample. They then do not compete for the machine's cores and caches.
 */
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { Cluster, spec, until, Watch } from '../test/processes/cluster.ts'
import type { JobSpec } from '../training/index.ts'

/** The steps before the measurement. A balanced job chooses its first split within them. */
const WARM_UP_STEPS = 8

const { values } = parseArgs({
  options: {
    slowdown: { type: 'string', default: '3' },
    model: { type: 'string', default: 'lenet' },
    data: { type: 'string', default: 'digits?train=10240&test=16' },
    'global-batch': { type: 'string', default: '256' },
    seconds: { type: 'string', default: '5' },
    'sample-ms': { type: 'string' },
    json: { type: 'boolean', default: false }
  }
})
const globalBatch = Number(values['global-batch'])
const never = 1_000_000

interface Measured {
  samplesPerSecond: number
  /** The last shares of the fast and the slow trainer. */
  shares: number[]
  /** For each trainer, the mean time per step in ms that it computes, exchanges or waits for the other, and updates. */
  times: { computeMs: number; exchangeMs: number; updateMs: number }[]
}

const cluster = await Cluster.create({ teardown() {} }, { fullSpeed: true })

/** Returns the environment of a node whose trainer is `slowdown` times slower than the fast one. */
function environment(name: string, slowdown: number): Record<string, string> {
  const preload = (path: string) => `--import=${new URL(path, import.meta.url)}`
  if (values['sample-ms'] === undefined) return { NODE_OPTIONS: preload('./slow-engine.mjs'), GRADMESH_BENCH_SLOWDOWN: String(slowdown) }
  const conditions = join(cluster.folder, `${name}.json`)
  writeFileSync(conditions, JSON.stringify({ clockOffsetMs: 0, closeProbability: 0, sampleMs: slowdown * Number(values['sample-ms']) }))
  return { NODE_OPTIONS: preload('../test/chaos/conditions.mjs'), GRADMESH_TEST_CONDITIONS: conditions }
}

try {
  const start = (name: string, slowdown: number) =>
    cluster.join(name, ['--label', `speed=${name}`], { address: '127.0.0.1', enter: [], env: environment(name, slowdown) })
  const fast = await start('fast', 1)
  const slow = await start('slow', Number(values.slowdown))
  await cluster.members(2)

  const measure = async (settings: Partial<JobSpec>): Promise<Measured> => {
    const common = { model: values.model, data: values.data, epochs: never, checkpointEvery: never, evaluateEvery: never, logEvery: 4 }
    const { job } = await fast.client.submit(spec({ ...common, batch: undefined, wait: true, ...settings }))
    const watch = new Watch(fast.client, job)
    const metrics = () => watch.events.filter(event => event.type === 'metrics').filter(({ step }) => step >= WARM_UP_STEPS)
    const first = await until('the warm-up to end', () => metrics()[0])
    const end = first.time + 1000 * Number(values.seconds)
    const last = await until('the measurement to end', () =>
      metrics().find(({ trainer, time }) => trainer === first.trainer && time >= end)
    )
    await fast.client.stop(job)
    const measured = [fast, slow].map(({ peer }) => metrics().filter(({ node, time }) => node === peer && time > first.time))
    const mean = (numbers: number[]) => numbers.reduce((sum, number) => sum + number, 0) / numbers.length
    return {
      times: measured
        .filter(events => events.length > 0)
        .map(events => ({
          computeMs: mean(events.map(event => event.computeMs)),
          exchangeMs: mean(events.map(event => event.exchangeMs)),
          updateMs: mean(events.map(event => event.updateMs ?? 0))
        })),
      samplesPerSecond: (1000 * (last.samples - first.samples)) / (last.time - first.time),
      shares: [fast, slow].flatMap(({ peer }) => metrics().findLast(({ node }) => node === peer)?.share ?? [])
    }
  }
  const alone = (speed: string) => measure({ trainers: 1, where: { speed }, globalBatch: Math.ceil(globalBatch / 2) })

  const runs = {
    fast: await alone('fast'),
    slow: await alone('slow'),
    unbalanced: await measure({ trainers: 2, globalBatch }),
    balanced: await measure({ trainers: 2, globalBatch, balance: true })
  }
  const ideal = runs.fast.samplesPerSecond + runs.slow.samplesPerSecond
  const ofIdeal = runs.balanced.samplesPerSecond / ideal
  const ofUnbalanced = runs.balanced.samplesPerSecond / runs.unbalanced.samplesPerSecond
  if (values.json) console.log(JSON.stringify({ ...runs, ideal, ofIdeal, ofUnbalanced }))
  else {
    const row = (name: string, rate: number) =>
      console.log(`${name.padEnd(28)}${rate.toFixed(0).padStart(8)} samples/s${(rate / ideal).toFixed(2).padStart(7)} of the ideal`)
    console.log(`${values.model}, --global-batch ${globalBatch}, one of two trainers ${values.slowdown} times slower`)
    row('the fast trainer alone', runs.fast.samplesPerSecond)
    row('the slow trainer alone', runs.slow.samplesPerSecond)
    row('the ideal, which is the sum', ideal)
    row('both, with an even split', runs.unbalanced.samplesPerSecond)
    row('both, with --balance', runs.balanced.samplesPerSecond)
    console.log(`--balance chose the shares ${runs.balanced.shares.join('/')} and reached ${ofUnbalanced.toFixed(2)} times the even split`)
  }
} finally {
  await cluster.close()
}
