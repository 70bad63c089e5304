// Repeats a simulated study with real nodes on delayed links, with and without crashes. It needs root, iproute2 and a C compiler.
import { cpus } from 'node:os'
import { setTimeout as sleep } from 'node:timers/promises'
import { percent } from '../../common/text/index.ts'
import type { MetricLine } from '../../experiments/compare/metrics-file.ts'
import { jobOf } from '../../experiments/compare/real-run.ts'
import { list } from '../../experiments/compare/report/wording.ts'
import { runOf } from '../../experiments/compare/runs.ts'
import { interval, pairedRatio } from '../../experiments/compare/statistics.ts'
import { Store } from '../../experiments/compare/store.ts'
import type { Study } from '../../experiments/compare/study.ts'
import { Tally } from '../../experiments/compare/tally.ts'
import { tunedRates } from '../../experiments/compare/tuning.ts'
import type { Experiment, RunResult, RunSpec } from '../../experiments/compare/types.ts'
import { machineHere } from '../../experiments/compare/versions.ts'
import { parseNetwork } from '../../experiments/simulator/index.ts'
import { isFinal } from '../../node/service-types.ts'
import { withLink } from '../../test/hosts/index.ts'
import { Cluster } from '../../test/processes/cluster.ts'
import { isDivergence } from '../../training/spec/index.ts'

/** The time from a run's first step to its first crash, and between two crashes. */
const FIRST_CRASH_MS = 2000
const CRASH_INTERVAL_MS = 8000
const RUN_TIMEOUT_MS = 180_000
/** The conditions, which take the place of delay models in the report. */
const CALM = 'no crashes'
const CHURN = `a crash every ${CRASH_INTERVAL_MS / 1000} s`

/** The result of a run with real nodes. */
interface ChurnResult extends RunResult {
  /** The longest time in which no trainer finished a step. */
  longestPauseMs: number
  /** The time from each crash to the first step of the restarted node's trainer, if the run lasted that long. */
  downtimesMs: number[]
  /** The fraction of the time for which the machine's cores were busy. */
  cpuBusy: number
}

/** Nodes on an emulated link. */
interface Testbed {
  cluster: Cluster
  startNode(index: number): Promise<unknown>
}

/** Runs the variants of `simulated` at their tuned learning rates. Runs that are already stored in `out` are not repeated. */
export async function churnStudy(simulated: Study, out: string): Promise<Study> {
  const experiment: Experiment = { ...simulated.experiment, mode: 'real', delays: [CALM, CHURN] }
  const { versions } = simulated
  const machine = machineHere('cpu')
  const store = new Store(out, versions, machine)
  const specs = runsOf(experiment, simulated)
  const missing = specs.filter(spec => store.read(spec) === undefined)
  if (missing.length > 0) {
    // A failure ends the study, because the job may still hold the devices, and later runs would not be timed fairly.
    await withTestbed(experiment, async testbed => {
      for (const spec of missing) {
        const { result, metrics } = await train(testbed, spec)
        store.write({ ...result, versions, machine }, metrics)
        console.log(`${spec.label}, ${conditionOf(spec)}, seed ${spec.seed}: ${seconds(result.time)}, ${result.churned} crashes`)
      }
    })
  }
  const results = specs.map(spec => {
    // The trainers count the sleep of each step as communication, so their utilization would mislead.
    const { utilisation: _, ...result } = store.read(spec) as ChurnResult
    return { ...result, spec: { ...spec, delay: conditionOf(spec) } }
  })
  const notes = notesOf(simulated, results)
  return { ...simulated, experiment, reported: { results, failures: [] }, assumptions: assumptionsOf(experiment), notes, machine }
}

const conditionOf = ({ churn }: RunSpec): string => (churn === undefined ? CALM : CHURN)
const seconds = (ms: number, digits = 1): string => `${(ms / 1000).toFixed(digits)} s`

/** Returns the runs seed by seed, so that a change in the machine's load affects all variants alike. */
function runsOf(experiment: Experiment, simulated: Study): RunSpec[] {
  const rates = tunedRates(simulated.experiment, simulated.tuning)
  const churn = { mtbf: experiment.trainers * CRASH_INTERVAL_MS, repair: 0 }
  return experiment.seeds.flatMap(seed =>
    [experiment, { ...experiment, churn }].flatMap(settings =>
      experiment.strategies.map(variant => {
        const run = { purpose: 'run', rate: 'tuned', delay: 'constant', seed, lr: rates.get(variant.label)!.lr } as const
        return runOf(settings, variant, run)
      })
    )
  )
}

function linkOf({ trainers, network }: Experiment) {
  const { latency, gbps } = parseNetwork(network)
  return { hosts: trainers, megabits: gbps * 1000, delayMs: latency[0] }
}

async function withTestbed(experiment: Experiment, use: (testbed: Testbed) => Promise<void>): Promise<void> {
  const cluster = await Cluster.create({ teardown: close => process.once('exit', close) }, { fullSpeed: true })
  const env = {
    NODE_OPTIONS: `--import=${new URL('./step-time.mjs', import.meta.url)}`,
    GRADMESH_STUDY_STEP_MS: String(experiment.computeMs)
  }
  await withLink(linkOf(experiment), cluster.folder, async hosts => {
    // Shared memory would let gradients bypass the link.
    const startNode = (i: number) => cluster.join(`host${i + 1}`, ['--fabric', 'stream', '--no-mdns'], { ...hosts[i]!, env })
    try {
      for (const i of hosts.keys()) await startNode(i)
      await use({ cluster, startNode })
    } finally {
      await cluster.close()
    }
  })
}

async function train(testbed: Testbed, spec: RunSpec): Promise<{ result: Omit<ChurnResult, 'versions'>; metrics: MetricLine[] }> {
  const started = performance.now()
  await testbed.cluster.members(spec.trainers)
  const signal = AbortSignal.timeout(RUN_TIMEOUT_MS)
  const { client } = testbed.cluster.nodes[0]!
  const { job } = await client.submit({ ...(await jobOf({ ...spec, churn: undefined }, signal)), onSplit: 'wait' }, { signal })
  const tally = new Tally(job, spec)
  const ended = new AbortController()
  const steps: { time: number; trainer: string }[] = []
  let crashing: Promise<number[]> | undefined
  let cpuBusy: (() => number) | undefined
  try {
    for await (const event of client.follow(job, { signal })) {
      tally.add(event)
      if (event.type === 'metrics') {
        steps.push(event)
        cpuBusy ??= measureCpu()
        if (spec.churn !== undefined) crashing ??= crashNodes(testbed, spec, ended.signal)
      }
      if (event.type !== 'state' || !isFinal(event.state)) continue
      if (event.state === 'done' || isDivergence(event.message)) break
      throw new Error(`the job of ${spec.id} ended as ${event.state}: ${event.message}`)
    }
  } finally {
    ended.abort()
  }
  steps.sort((a, b) => a.time - b.time)
  const measured = { cpuBusy: cpuBusy!(), longestPauseMs: Math.max(...steps.slice(1).map(({ time }, i) => time - steps[i]!.time)) }
  const crashes = ((await crashing) ?? []).filter(time => time < steps.at(-1)!.time)
  const joins = [...Map.groupBy(steps, step => step.trainer).values()].slice(spec.trainers).map(([first]) => first!.time)
  const downtimesMs = crashes.slice(0, joins.length).map((time, i) => joins[i]! - time)
  const wall = (performance.now() - started) / 1000
  return { result: { spec, ...tally.result(), ...measured, churned: crashes.length, downtimesMs, wall }, metrics: tally.metrics() }
}

/** Kills and restarts one node after another until `signal` is aborted. @returns the time of each crash, on the trainers' clock */
async function crashNodes({ cluster, startNode }: Testbed, { seed, trainers }: RunSpec, signal: AbortSignal): Promise<number[]> {
  const first = Date.now() + FIRST_CRASH_MS
  const crashes: number[] = []
  for (;;) {
    // The sleep fails only by the abort, which the next line handles.
    await sleep(Math.max(0, first + crashes.length * CRASH_INTERVAL_MS - Date.now()), undefined, { signal }).catch(() => {})
    if (signal.aborted) return crashes
    const victim = 1 + ((seed + crashes.length) % (trainers - 1))
    crashes.push(Date.now())
    await cluster.nodes[victim]!.kill()
    await startNode(victim)
  }
}

/** Returns a function that gives the fraction of the time since this call for which the machine's cores were busy. */
function measureCpu(): () => number {
  const idleMs = () => cpus().reduce((sum, { times }) => sum + times.idle, 0) / cpus().length
  const [idleBefore, start] = [idleMs(), performance.now()]
  return () => 1 - (idleMs() - idleBefore) / (performance.now() - start)
}

/** Describes the cost of the crashes, and how much the shared machine affects the results. */
function notesOf({ experiment, reported }: Study, results: readonly ChurnResult[]): string[] {
  const mean = (values: number[]) => interval(values).mean
  const runsWith = (label: string, condition: string) => results.filter(({ spec }) => spec.label === label && spec.delay === condition)
  const each = (condition: string, text: (runs: ChurnResult[], label: string) => string) =>
    list(experiment.strategies.map(({ label }) => `${text(runsWith(label, condition), label)} for ${label}`))
  const timesOf = (runs: ChurnResult[]) => new Map(runs.map(run => [run.spec.seed, run.time]))
  const slowdowns = each(CHURN, (runs, label) => {
    const { ratio, low, high } = pairedRatio(timesOf(runsWith(label, CALM)), timesOf(runs))
    return `${ratio.toFixed(2)} (${low?.toFixed(2)} to ${high?.toFixed(2)})`
  })
  const crashes = each(CHURN, runs => String(runs.reduce((sum, run) => sum + run.churned, 0)))
  const pauses = (condition: string) => each(condition, runs => seconds(Math.max(...runs.map(run => run.longestPauseMs)), 2))
  const downtimes = each(CHURN, runs => seconds(mean(runs.flatMap(run => run.downtimesMs))))
  const load = (condition: string) => each(condition, runs => percent(mean(runs.map(run => run.cpuBusy)), 0))
  const againstSimulation = (of: (run: RunResult) => number | undefined) =>
    each(CALM, (runs, label) => {
      const simulated = reported.results.filter(({ spec }) => spec.label === label && spec.rate === 'tuned')
      return (mean(runs.flatMap(run => of(run) ?? [])) / mean(simulated.flatMap(run => of(run) ?? []))).toFixed(2)
    })
  return [
    `The time to the target depends on which noisy evaluation first meets it, so the time to train on all samples shows the cost of crashes more precisely. Crashes multiply that time by ${slowdowns}, with 95 % confidence intervals in parentheses.`,
    `The number of crashes in all runs is ${crashes}. The longest time in which no trainer finished a step is ${pauses(CHURN)}. Without crashes, it is ${pauses(CALM)}.`,
    `All nodes share the machine's cores. Without crashes, their load is ${load(CALM)}. With crashes, it is ${load(CHURN)}. A node and its trainer also need those cores to start, which partly decides how soon they train again. The mean time from a crash to that node's next step is ${downtimes}.`,
    `The learning rates are tuned in simulation, with the same network and time per step, and without crashes. Real runs use only those rates. Without crashes, the ratio of the real to the simulated training time is ${againstSimulation(run => run.time)}. For the time to the target, it is ${againstSimulation(run => run.timeToTarget)}. The simulation evaluates the average of all replicas, while a real asynchronous run evaluates one replica, which is usually worse.`
  ]
}

function assumptionsOf(experiment: Experiment): string[] {
  const { hosts, megabits, delayMs } = linkOf(experiment)
  return [
    `Each of the ${hosts} nodes has a network namespace of its own on one machine. An emulator limits each to ${megabits} Mbit/s, and delays every packet by ${delayMs} ms in each direction.`,
    `Each training step of ${experiment.batch} samples sleeps for ${experiment.computeMs} ms in addition to its real computation, as if it waited for a GPU. Evaluations do not sleep.`,
    `The first crash comes ${FIRST_CRASH_MS / 1000} s after the first step, so a slower run suffers more crashes. A crash is a SIGKILL of one node, which is started again at once with its state folder. Its peers notice the closed connections, which is sooner than they would notice a power failure.`,
    "The first node, through which the run is observed, never crashes. The others take turns. The job's coordinator and evaluator are placed by random ids, so they crash in some runs and not in others.",
    'Synchronous trainers pause during evaluation, and that time is included. Asynchronous trainers continue, and every evaluation but the last uses the model of one trainer instead of the average.'
  ]
}
