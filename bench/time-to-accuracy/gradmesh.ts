// Trains with gradmesh as its users do: with `mesh train`, on nodes from `mesh join`, or through gradmesh.spark.
import { type ChildProcess, spawn } from 'node:child_process'
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import type { JobEvent } from '../../node/service-types.ts'
import { findSparkPython } from '../../test/interop/support/programs.ts'
import { Cluster, ended, until } from '../../test/processes/cluster.ts'
import { readSafetensors } from '../../training/checkpoint/safetensors.ts'
import { recordsOf } from './records.ts'
import { BATCH, layout, MOMENTUM, type Plan, RATE, type Run, type Snapshot } from './task.ts'

export interface Setup {
  /** Where the trainers run: in one node, in a node each, or in a node on each Spark executor. */
  place: 'node' | 'nodes' | 'spark'
  trainers: number
  strategy: string
}

/** The job is stopped long before it has taken this many steps. */
const NEVER = 1_000_000

export const sparkPython = findSparkPython()

/** Starts all processes, trains for the plan's samples, and ends the processes. The snapshots are the job's checkpoints. */
export async function runGradmesh(setup: Setup, plan: Plan): Promise<Run> {
  const cluster = await Cluster.create({ teardown() {} }, { fullSpeed: true })
  const out = join(cluster.folder, 'run')
  const launched = Date.now()
  let command: ChildProcess | undefined
  try {
    command = await start(cluster, setup, {
      model: 'lenet',
      data: 'fashion-mnist',
      trainers: setup.trainers,
      strategy: setup.strategy,
      threads: 1,
      batch: BATCH,
      lr: RATE,
      momentum: MOMENTUM,
      nesterov: true,
      seed: plan.seed,
      epochs: 100,
      'checkpoint-every': plan.interval / (BATCH * setup.trainers),
      'evaluate-every': NEVER,
      'log-every': 5,
      out
    })
    const { started, checkpoints } = await follow(command, setup, plan)
    const snapshots: Snapshot[] = []
    const files = checkpoints.map(({ name }) => join(out, 'checkpoints', name, 'manifest.json'))
    await until('the checkpoints to reach the run folder', () => files.every(existsSync))
    for (const { name, arrived, samples } of checkpoints) {
      const { tensors } = await readSafetensors(join(out, 'checkpoints', name, 'state.safetensors'))
      const parameters = new Float32Array(layout.total)
      for (const { name, offset } of layout.parameters) parameters.set(tensors.get(name)!.data, offset)
      snapshots.push({ time: arrived - started, samples, parameters })
    }
    return { startupMs: started - launched, snapshots }
  } finally {
    // The script stops its nodes and Spark when it is interrupted.
    if (setup.place === 'spark' && command?.kill('SIGINT')) await ended(command)
    await cluster.close()
  }
}

/** Returns the process that prints the job's events. */
async function start(cluster: Cluster, { place, trainers }: Setup, options: Record<string, string | number | true>): Promise<ChildProcess> {
  if (place === 'spark') {
    const env = { ...process.env, PYTHONPATH: join(import.meta.dirname, '../../python'), TMPDIR: cluster.folder }
    return spawn(sparkPython.path, [join(import.meta.dirname, 'on_spark.py'), JSON.stringify(options)], {
      env,
      cwd: cluster.folder
    })
  }
  const train = [
    'train',
    '--json',
    ...Object.entries(options).map(([name, value]) => (value === true ? `--${name}` : `--${name}=${value}`))
  ]
  if (place === 'node') return cluster.command([...train, '--embedded'], { CUDA_VISIBLE_DEVICES: '' }).child
  for (let i = 0; i < trainers; i++) await cluster.join(`node${i}`, ['--no-mdns'])
  await cluster.members(trainers)
  return cluster.command([...train, '--node', join(cluster.folder, 'node0')]).child
}

/** Follows a job up to the checkpoint that is nearest to the plan's end. `started` is the time at which its first step began. */
async function follow(command: ChildProcess, { place, trainers }: Setup, plan: Plan) {
  const checkpoints: { name: string; arrived: number; samples: number }[] = []
  const nodeOfTrainer = new Map<string, string | undefined>()
  let started = Number.POSITIVE_INFINITY
  let samples = 0
  for await (const event of recordsOf<JobEvent | { type: 'error' }>('gradmesh', command)) {
    if (event.type === 'error') throw new Error(JSON.stringify(event))
    if (event.type === 'metrics') {
      // A trainer's first event has the mean times of all its steps so far.
      const stepMs = (event.dataWaitMs ?? 0) + event.computeMs + event.exchangeMs
      if (!nodeOfTrainer.has(event.trainer)) started = Math.min(started, event.time - event.step * stepMs)
      nodeOfTrainer.set(event.trainer, event.node)
      samples = Math.max(samples, event.samples)
    }
    if (event.type !== 'checkpoint') continue
    checkpoints.push({ name: event.name, arrived: event.arrived, samples })
    if (samples < plan.samples - plan.interval / 2) continue
    const nodes = new Set(nodeOfTrainer.values()).size
    const isAsPlanned = nodeOfTrainer.size === trainers && nodes === (place === 'node' ? 1 : trainers)
    if (!isAsPlanned) throw new Error(`the job ran on ${nodeOfTrainer.size} trainers of ${nodes} nodes`)
    return { started, checkpoints }
  }
  throw new Error(`the job ended after ${samples} samples`)
}
