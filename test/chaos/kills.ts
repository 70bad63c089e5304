// Trains on Fashion-MNIST without checkpoints while nodes are killed at a fixed interval, and compares the result with an undisturbed run.
import type { JobEvent, JobSpec } from '../../node/service-types.ts'
import { until, Watch } from '../processes/cluster.ts'
import { defaults } from '../processes/defaults.ts'
import { Fleet, TIMEOUT_MS } from './fleet.ts'
import { JobMonitor, type Progress, percent } from './progress.ts'
import { killSchedule } from './schedule.ts'
import type { Testbed } from './testbed.ts'

/** A step of four trainers takes about 100 ms. */
const TASK = { nodes: 4, hidden: 64, globalBatch: 128, sampleMs: 3, lr: 0.02 }
const EVALUATE_EVERY = 500
/** The learning rate decays to about this share, so that the noise of the last steps does not dominate the final loss. */
const FINAL_RATE = 0.02

export interface KillOptions {
  seed: string
  kills: number
  /** The seconds between two kills. */
  interval: number
  /** The seconds for which the undisturbed speed is measured. */
  baseline: number
}

type Evaluation = Extract<JobEvent, { type: 'evaluation' }>

interface KillResults {
  stepsPerSecond: number
  goodput: number
  longestStallSeconds: number
}

/** Measures the undisturbed speed of a running job, then calls `replace` for each victim. It records the goodput after every kill. */
async function measureKills(
  testbed: Testbed,
  { interval, baseline }: Pick<KillOptions, 'interval' | 'baseline'>,
  victims: number[],
  progress: Progress,
  replace: (host: number, kill: number) => Promise<void>
): Promise<KillResults> {
  const start = testbed.now() + baseline
  await testbed.sleepUntil(start)
  const rate = progress.rate(start - baseline, start)
  testbed.log(`the job makes ${rate.toFixed(2)} steps/s undisturbed`)
  testbed.record({ interval, stepsPerSecond: rate })
  const results = { stepsPerSecond: rate, goodput: 1, longestStallSeconds: 0 }
  for (const [i, host] of victims.entries()) {
    const killed = testbed.now()
    await replace(host, i)
    await testbed.sleepUntil(start + (i + 1) * interval)
    const now = testbed.now()
    results.goodput = progress.goodput(start, now, rate)
    results.longestStallSeconds = progress.longestStall(start, now)
    const round = `goodput ${percent(progress.goodput(killed, now, rate))}, stall ${progress.longestStall(killed, now).toFixed(1)} s`
    const total = `step ${Math.floor(progress.step)}, goodput so far ${percent(results.goodput)}`
    testbed.log(`kill ${i + 1} of ${victims.length}, host${host + 1}: ${round}; ${total}`)
    testbed.record({ kills: i + 1, seconds: now - start, ...results })
  }
  return results
}

export async function runKills(testbed: Testbed, options: KillOptions): Promise<string[]> {
  const fleet = new Fleet(testbed, TASK.nodes, TASK.sampleMs)
  await fleet.start()
  await fleet.converged()
  const stepMs = (TASK.globalBatch / TASK.nodes) * TASK.sampleMs
  const expectedSteps = (1000 * (options.baseline + options.kills * options.interval)) / stepMs
  const spec: JobSpec = {
    ...defaults,
    model: `mlp?hidden=${TASK.hidden}`,
    data: 'fashion-mnist',
    trainers: 'all',
    globalBatch: TASK.globalBatch,
    lr: TASK.lr,
    schedule: { policy: 'exp', gamma: FINAL_RATE ** (1 / expectedSteps) },
    epochs: 100_000,
    logEvery: 50,
    checkpointEvery: 1_000_000_000,
    evaluateEvery: EVALUATE_EVERY
  }
  const { job } = await fleet.client.submit(spec)
  const monitor = new JobMonitor(testbed, fleet, job)
  await monitor.trainsOnAll()
  testbed.record({ seed: options.seed, task: TASK })
  const victims = killSchedule(options.seed, options.kills, TASK.nodes)
  await measureKills(testbed, options, victims, monitor.progress, host => fleet.nodes[host]!.replace())

  // The speed no longer matters, and the simulated device has no effect on what is computed.
  await monitor.trainsOnAll()
  fleet.setSampleTime(0)
  const lastStep = monitor.progress.step
  const watch = new Watch(fleet.client, job)
  const isLater = (event: JobEvent): event is Evaluation => event.type === 'evaluation' && event.step > lastStep
  const disturbed = await until('the next evaluation', () => watch.events.find(isLater), TIMEOUT_MS)
  const checkpoints = watch.events.filter(event => event.type === 'checkpoint').length
  const { generation } = await monitor.stop()
  report(testbed, 'disturbed', disturbed)
  testbed.record({ generations: generation, checkpoints })

  const reference = new Watch(fleet.client, (await fleet.client.submit({ ...spec, trainers: TASK.nodes, steps: disturbed.step })).job)
  await reference.over
  const undisturbed = reference.events.findLast(event => event.type === 'evaluation')
  if (undisturbed?.step !== disturbed.step) return [`the undisturbed run ended early: ${JSON.stringify(reference.events.at(-1))}`]
  report(testbed, 'undisturbed', undisturbed)
  return checkpoints === 0 ? [] : [`the job wrote ${checkpoints} checkpoints, although it should have run without any`]
}

function report(testbed: Testbed, name: string, { step, loss, accuracy }: Evaluation): void {
  testbed.log(`${name}, after ${step} steps: test loss ${loss.toFixed(5)}, accuracy ${(100 * accuracy!).toFixed(2)} %`)
  testbed.record({ [name]: { step, loss, accuracy } })
}
