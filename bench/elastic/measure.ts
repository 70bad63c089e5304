// Measures the undisturbed speed of one system, and then runs it through the schedule of faults.
import { execFileSync, spawnSync } from 'node:child_process'
import { statSync } from 'node:fs'
import { join } from 'node:path'
import type { Testbed } from '../../test/chaos/testbed.ts'
import { until } from '../../test/processes/cluster.ts'
import { type Conditions, scaled } from './conditions.ts'
import { compareWithPlain, type Difference, runPlain, StateMonitor, type TaskSettings } from './states.ts'
import type { Deployment, System } from './systems.ts'

/** Two to six nodes can divide the batch evenly. */
const TASK = { samples: 24_000, batchSize: 120 }
/** A system that makes no step in this time has failed. */
const STEP_TIMEOUT_MS = 300_000
/** The first steps with all nodes are slower than the rest. */
const WARM_UP_SECONDS = 2
/** A system that balances its nodes gets this many steps to find their speeds. */
const BALANCING_STEPS = 10
const BASELINE_STEPS = 3
/** How long a host has no power. */
const OFF_SECONDS = 5
/** How long the survivors get to train again without the coordinator, besides the time of the step. */
const ORPHAN_SECONDS = 20
const SETTLE_SECONDS = 2

export interface Schedule {
  kills: number
  /** After a power cut, which closes no connection, the host returns with its disk. A killed node is replaced at once by a new one. */
  fault: 'power-cut' | 'kill'
  /** The seconds between two faults. */
  interval: number
  /** The seconds for which the undisturbed speed is at least measured. */
  baseline: number
  killCoordinator: boolean
}

export interface Measurement extends Difference {
  samplesPerSecond: number
  /** What a node sends in an undisturbed step, as its kernel counts it. */
  bytesPerStep: number
  goodput: number
  longestStallSeconds: number
  /** The difference from the plain script before the first kill, which the kills did not cause. */
  beforeKills: Difference
  survivesCoordinator: boolean | undefined
}

const scriptOf = ({ port }: System) => join(import.meta.dirname, `with_${port}.py`)

/** Counts the lines that a port adds or changes. Indentation, comments and empty lines do not count. */
export function linesChanged(system: System): number {
  const flags = ['--ignore-all-space', '--minimal']
  const { status, stdout, stderr, error } = spawnSync('diff', [...flags, join(import.meta.dirname, 'plain.py'), scriptOf(system)])
  if (status !== 1) throw new Error(`diff found no changes in ${scriptOf(system)}: ${error?.message ?? stderr}`)
  return String(stdout).match(/^> +[^\s#]/gm)?.length ?? 0
}

/** Returns the name and the version of each package, and throws if one is missing. */
export function versionsOf(python: string, packages: string[]): string[] {
  const code = 'import importlib.metadata as m, json; print(json.dumps({d.name: d.version for d in reversed(list(m.distributions()))}))'
  const installed: Record<string, string> = JSON.parse(execFileSync(python, ['-c', code], { encoding: 'utf8' }))
  const missing = packages.filter(name => installed[name] === undefined)
  if (missing.length > 0) throw new Error(`${python} lacks ${missing.join(' and ')}`)
  return packages.map(name => `${name} ${installed[name]}`)
}

function settingsOf(testbed: Testbed, conditions: Conditions): TaskSettings {
  const { nodes, slowdown } = conditions
  const folders = { sharedFolder: testbed.addDisk('shared', 8192), statesFolder: testbed.addDisk('states', 16) }
  const run = scaled(conditions)
  return { ...TASK, ...folders, ...run, nodes, slowdown, sampleMs: (1000 * run.stepSeconds) / TASK.batchSize }
}

/** Times the plain script in one process. */
export async function measureAlone(testbed: Testbed, python: string, conditions: Conditions): Promise<{ samplesPerSecond: number }> {
  const settings = settingsOf(testbed, conditions)
  const steps = Math.ceil(WARM_UP_SECONDS / settings.stepSeconds)
  const [first, last] = (await runPlain(python, settings, [1, 1 + steps])).map(path => statSync(path).mtimeMs / 1000)
  return { samplesPerSecond: (steps * settings.batchSize) / (last! - first!) }
}

export async function measure(
  testbed: Testbed,
  system: System,
  python: string,
  conditions: Conditions,
  schedule: Schedule
): Promise<Measurement> {
  const { nodes } = conditions
  const { batchesPerStep = 1, startsTogether = false, balances = false } = system
  const settings = { ...settingsOf(testbed, conditions), batchSize: TASK.batchSize * batchesPerStep, startsTogether }
  Object.assign(process.env, { ELASTIC_TASK: JSON.stringify(settings), OMP_NUM_THREADS: '1' })
  const monitor = new StateMonitor(testbed, settings)
  const deployment = await system.start({ testbed, python, script: scriptOf(system), settings })
  await until(`${nodes} nodes to train`, () => monitor.nodesSince(0) === nodes, STEP_TIMEOUT_MS)

  /** Waits for at least so many steps and seconds. It returns at the end of a step, so that no period has a part of one. */
  async function after(steps: number, seconds = 0): Promise<{ time: number; batches: number; sent: number }> {
    const end = testbed.now() + seconds
    for (let done = 0; done < steps || testbed.now() < end; done++) await monitor.nextStep(STEP_TIMEOUT_MS)
    const reached = { time: testbed.now(), batches: monitor.progress.step }
    return { ...reached, sent: deployment.hosts.reduce((sum, host) => sum + host.traffic().sent, 0) / nodes }
  }

  const warm = await after(balances ? BALANCING_STEPS : 1, WARM_UP_SECONDS)
  const calm = await after(BASELINE_STEPS, schedule.baseline)
  const rate = (calm.batches - warm.batches) / (calm.time - warm.time)
  testbed.log(`an undisturbed step takes ${(1 / rate).toFixed(2)} s`)
  const beforeKills = monitor.best!
  for (let kill = 0; kill < schedule.kills; kill++) {
    // The first fault comes in the middle of a step. The oldest node is lost each time, beginning with the first.
    await testbed.sleepUntil(calm.time + 0.5 / rate + kill * schedule.interval)
    testbed.log(`host${(kill % nodes) + 1} is lost after ${monitor.progress.step.toFixed(1)} batches`)
    void logReturn(testbed, monitor, nodes, schedule.interval)
    await loseNode(testbed, deployment, kill % nodes, schedule.fault)
  }
  const end = schedule.kills === 0 ? calm : await after(1, calm.time + schedule.kills * schedule.interval - testbed.now())
  const states = [beforeKills, monitor.best!]
  const survivesCoordinator = schedule.killCoordinator ? await trainsWithoutCoordinator(testbed, deployment, monitor, settings) : undefined
  const [before, last] = await compareWithPlain(python, settings, states)
  return {
    ...last!,
    samplesPerSecond: rate * settings.batchSize,
    bytesPerStep: (calm.sent - warm.sent) / (calm.batches - warm.batches),
    goodput: end === calm ? 1 : (end.batches - calm.batches) / (rate * (end.time - calm.time)),
    longestStallSeconds: monitor.progress.longestStall(calm.time, end.time),
    beforeKills: before!,
    survivesCoordinator
  }
}

async function loseNode(testbed: Testbed, deployment: Deployment, index: number, fault: Schedule['fault']): Promise<void> {
  if (fault === 'kill') return await deployment.replace(index)
  await deployment.powerOff(index)
  await testbed.sleepUntil(testbed.now() + OFF_SECONDS)
  deployment.hosts[index]!.powerOn()
  await deployment.restart(index)
}

/** Logs when a replacement takes its first step. A port whose replacements never return would otherwise only look slow. */
async function logReturn(testbed: Testbed, monitor: StateMonitor, nodes: number, interval: number): Promise<void> {
  // The victim's last state may not have been read yet.
  const since = testbed.now() + 0.5
  const hasReturned = await happensWithin(interval, () => monitor.nodesSince(since) === nodes)
  testbed.log(hasReturned ? 'all nodes train again' : 'the replacement has not trained')
}

async function trainsWithoutCoordinator(
  testbed: Testbed,
  deployment: Deployment,
  monitor: StateMonitor,
  { stepSeconds }: TaskSettings
): Promise<boolean> {
  await deployment.killFirstAndCoordinator()
  testbed.log('killed the first node and any coordinator')
  // A step that was under way proves nothing.
  await testbed.sleepUntil(testbed.now() + SETTLE_SECONDS)
  const { step } = monitor.progress
  const trains = await happensWithin(ORPHAN_SECONDS + stepSeconds - SETTLE_SECONDS, () => monitor.progress.step > step)
  testbed.log(trains ? 'the other nodes train on' : 'the other nodes have stopped training')
  return trains
}

function happensWithin(seconds: number, condition: () => boolean): Promise<boolean> {
  // The conditions do not throw, so a rejection is the timeout.
  return until('a condition', condition, 1000 * seconds).catch(() => false)
}
