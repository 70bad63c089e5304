/**
 * Measures `--shard 2` and `--pipeline 2` next to plain FSDP2 and torch.distributed.pipelining under torchrun, and the stall after a kill.
 *
 *   npm run bench -- sharded [--splits shard,pipeline] [--batch 8] [--steps 5] [--no-compare] [--no-kill]
 *
 * Both sides train a decoder of 63 million parameters with AdamW on two CPU threads, with the same settings of the allocator. The speed
 * leaves out the first step. The memory is the peak of the largest worker: for gradmesh a trainer's Node.js and Python processes and
 * their arenas together, including the last checkpoint and the export. For the kill, two replicas train a small model without checkpoints.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { cpus, tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { jobSpec } from '../library/job-spec.ts'
import { startEmbedded } from '../node/index.ts'
import type { JobEvent } from '../node/service-types.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { SPLIT_ENVIRONMENT } from '../training/engines/pytorch/definition.ts'
import { OWN_DATA } from '../training/names/pytorch.ts'
import { childrenOf, gigabytes, usageOf } from './peak-memory-run.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    splits: { type: 'string', default: 'shard,pipeline' },
    batch: { type: 'string', default: '8' },
    steps: { type: 'string', default: '5' },
    compare: { type: 'boolean', default: true },
    kill: { type: 'boolean', default: true }
  }
})
const [batch, steps, splits] = [Number(values.batch), Number(values.steps), values.splits.split(',')]
const FOLDER = join(import.meta.dirname, 'sharded')
const BASELINES: Record<string, string | undefined> = { shard: 'FSDP2', pipeline: 'torch.distributed.pipelining' }
const WARM_UP_STEPS = 1
const STEPS_BEFORE_KILL = 20
const SAMPLE_INTERVAL_MS = 200
const NEVER = 1e6

interface Figures {
  samplesPerSecond: number
  bytes: number
}

const unknown = splits.find(split => BASELINES[split] === undefined)
if (unknown !== undefined) throw new Error(`there is no split '${unknown}'; choose from ${Object.keys(BASELINES).join(', ')}`)
if (!(steps > WARM_UP_STEPS)) throw new Error(`--steps must be more than ${WARM_UP_STEPS}`)
const { path: python, skip } = findPython('torch')
if (skip) throw new Error(skip)

/** Measures the workers, which are the children of `parent`, while `run` trains. It returns the second at which each step has ended. */
async function measure(parent: number, run: () => Promise<number[]>): Promise<Figures> {
  let bytes = 0
  const timer = setInterval(() => {
    bytes = Math.max(bytes, ...childrenOf(parent).map(pid => usageOf(pid).total))
  }, SAMPLE_INTERVAL_MS)
  const ends = (await run().finally(() => clearInterval(timer))).slice(WARM_UP_STEPS - 1)
  return { samplesPerSecond: (batch * (ends.length - 1)) / (ends.at(-1)! - ends[0]!), bytes }
}

/** Yields the events of a job on a node in this process, whose trainers are thus this process's children. */
async function* train(builder: string, trainers: number, settings: object): AsyncGenerator<JobEvent> {
  const node = await startEmbedded({ trainers, device: 'cpu', python })
  try {
    const common = {
      model: `${join(FOLDER, 'decoder.py')}:${builder}`,
      data: OWN_DATA,
      optimizer: 'adamw' as const,
      lr: 1e-4,
      threads: 1,
      logEvery: 1
    }
    const { job } = await node.submit(jobSpec({ ...common, checkpointEvery: NEVER, evaluateEvery: NEVER, ...settings }, '.'))
    for await (const event of node.follow(job)) {
      if (event.type === 'state' && event.state === 'failed') throw new Error(`the job failed: ${event.message}`)
      yield event
    }
  } finally {
    await node.close()
  }
}

function ours(split: string): Promise<Figures> {
  return measure(process.pid, async () => {
    const ends = new Map<number, number>()
    for await (const event of train('build', 2, { [split]: 2, trainers: 2, batch, steps })) {
      if (event.type === 'metrics' && !ends.has(event.step)) ends.set(event.step, event.time / 1000)
    }
    return [...ends.values()]
  })
}

async function theirs(split: string): Promise<Figures> {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-sharded-'))
  const times = join(folder, 'times')
  const launcher = ['-m', 'torch.distributed.run', '--nproc-per-node', '2', '--master-addr', '127.0.0.1']
  const env = { ...process.env, ...SPLIT_ENVIRONMENT, OMP_NUM_THREADS: '1', GLOO_SOCKET_IFNAME: 'lo', PYTHONDONTWRITEBYTECODE: '1' }
  const args = [...launcher, join(FOLDER, 'plain.py'), split, String(batch), String(steps), times]
  const child = spawn(python, args, { env, stdio: ['ignore', 'ignore', 'pipe'] })
  return await measure(child.pid!, async () => {
    const [errors, [code]] = await Promise.all([child.stderr.toArray(), once(child, 'close')])
    if (code !== 0) throw new Error(`torchrun ended with ${code}: ${errors.join('').slice(-2000)}`)
    return readFileSync(times, 'utf8').trim().split('\n').map(Number)
  }).finally(() => rmSync(folder, { recursive: true }))
}

/** Kills one trainer. Returns the longest pause between two steps from then on, and the time until both replicas train again, in seconds. */
async function kill(split: string): Promise<{ stall: number; recovery: number }> {
  let latest = { step: 0, time: 0 }
  let [killedAt, stall, fullFrom] = [Number.POSITIVE_INFINITY, 0, Number.POSITIVE_INFINITY]
  for await (const event of train('small', 4, { [split]: 2, trainers: { min: 2, max: 4 }, batch: 4, epochs: 1000 })) {
    if (event.type === 'generation') fullFrom = event.members.length === 4 ? latest.step + 1 : Number.POSITIVE_INFINITY
    if (event.type !== 'metrics' || event.step <= latest.step) continue
    if (event.time > killedAt) stall = Math.max(stall, event.time - latest.time)
    latest = event
    if (event.time > killedAt && event.step > fullFrom) return { stall: stall / 1000, recovery: (event.time - killedAt) / 1000 }
    if (killedAt === Number.POSITIVE_INFINITY && event.step > fullFrom + STEPS_BEFORE_KILL) {
      process.kill(childrenOf(process.pid).findLast(pid => childrenOf(pid).length > 0)!, 'SIGKILL')
      killedAt = Date.now()
      fullFrom = Number.POSITIVE_INFINITY
    }
  }
  throw new Error('the job ended before the killed trainer was replaced')
}

console.log(`${cpus()[0]?.model}, ${cpus().length} cores; batches of ${batch} × 64 tokens`)
if (values.compare) {
  console.log('\n| split | baseline | samples/s | baseline samples/s | ratio | GB per worker | baseline GB | ratio |')
  console.log('| --- | --- | --- | --- | --- | --- | --- | --- |')
  for (const split of splits) {
    const [own, plain] = [await ours(split), await theirs(split)]
    const speeds = [own.samplesPerSecond, plain.samplesPerSecond, own.samplesPerSecond / plain.samplesPerSecond].map(x => x.toFixed(2))
    const sizes = [gigabytes(own.bytes), gigabytes(plain.bytes), (own.bytes / plain.bytes).toFixed(2)]
    console.log(`| \`--${split} 2\` | ${[BASELINES[split], ...speeds, ...sizes].join(' | ')} |`)
  }
}
if (values.kill) {
  console.log('\n| split | longest stall after a kill, s | until both replicas train again, s |\n| --- | --- | --- |')
  for (const split of splits) {
    const { stall, recovery } = await kill(split)
    console.log(`| \`--${split} 2\` | ${stall.toFixed(2)} | ${recovery.toFixed(1)} |`)
  }
}
