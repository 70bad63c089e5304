import { createRng, InvalidParametersError } from '../../common/index.ts'
import { count } from '../../common/text/index.ts'
import { isPlugin } from '../../training/names/plugins.ts'
import {
  byteTime,
  type ChurnSpec,
  createDelays,
  type DelaySpec,
  type DelayTrace,
  deadlockError,
  framingOf,
  modelledWorkload,
  type NetworkSpec,
  simulate,
  strategyNamed
} from '../simulator/index.ts'
import { type CommunicationProfile, type PlannedStrategy, profileOf } from './communication-profile.ts'
import type { PlannedModel } from './models.ts'

/** One row of a plan. Its keys appear in `--json` output. */
export interface PlanRow {
  strategy: string
  network: string
  trainers: number
  /** The total over all trainers. */
  samplesPerSecond: number
  /** Throughput relative to the same trainers without communication, running at nominal speed or at the speed of a delay trace. */
  efficiency: number
  /** The mean time per step. */
  stepMs: number
  /** The mean number of bytes that one trainer sends per step, including protocol overhead. */
  bytesPerStep: number
  /** `events` if every message was simulated; `formula` for the allreduce cost model or the linear extrapolation of an all-gather. */
  method: 'events' | 'formula'
  /** The number of failures, departures and joins. */
  churned?: number
  /** Present if churn stopped all progress. The row then covers only the work done until that point. */
  unfinished?: true
}

/** The message budget of one row. Larger rows use a formula if there is one. All-gather messages are more expensive to simulate. */
const MAX_MESSAGES = { allreduce: 60_000, gather: 15_000, other: 120_000 }
/** The message limit for a row without a formula, which is about one minute of simulation. */
const MAX_SIMULATED_MESSAGES = 2_000_000
/** The number of failures that a run with random churn should include. */
const TARGET_FAILURES = 10
/** The size of the simulation against which a formula is calibrated. */
const CALIBRATION_TRAINERS = 8
/** The number of step times that a formula samples per trainer. */
const SAMPLED_STEPS = 64

export interface PlanInit {
  model: PlannedModel
  strategies: readonly PlannedStrategy[]
  networks: readonly NetworkSpec[]
  trainers: readonly number[]
  delay: DelaySpec
  delayTrace?: DelayTrace
  churn?: ChurnSpec
  /** The number of steps between checkpoints, which matters only if all trainers fail. */
  checkpointEvery: number
  /** The speed at which a trainer's main thread sums arrays, in GB/s. */
  arithmetic: number
  seed: number
  signal: AbortSignal
  onRow?(row: PlanRow): void
}

/** One strategy on one network. It gets a row for each number of trainers. */
interface Setup extends PlanInit {
  strategy: PlannedStrategy
  profile: CommunicationProfile
  network: NetworkSpec
}

/**
 * Predicts throughput, efficiency and traffic for each strategy, network and number of trainers.
 *
 * @throws InvalidParametersError, before any row is computed, if a row would take too long to simulate; AbortedError
 */
export async function plan(init: PlanInit): Promise<PlanRow[]> {
  const { networks, trainers, model, signal } = init
  const setups: Setup[] = []
  for (const strategy of init.strategies) {
    const profile = await profileOf(strategy, model, signal)
    for (const network of networks) {
      const setup = { ...init, strategy, profile, network }
      for (const p of trainers) if (!byFormula(setup, p)) checkLength(setup, p)
      setups.push(setup)
    }
  }
  const rows: PlanRow[] = []
  for (const setup of setups) {
    let exchange: ((trainers: number) => number) | undefined
    for (const p of trainers) {
      let row: PlanRow
      if (byFormula(setup, p)) {
        exchange ??= await exchangeOf(setup)
        row = formulaRow(setup, p, exchange(p))
      } else row = await eventRow(setup, p)
      rows.push(row)
      init.onRow?.(row)
    }
  }
  return rows
}

/** Returns whether a row has too many messages to simulate and a formula can replace the simulation. */
function byFormula({ churn, network, profile: { kind, period, messages } }: Setup, trainers: number): boolean {
  return kind !== 'other' && churn === undefined && network.links === undefined && 2 * period * messages(trainers) > MAX_MESSAGES[kind]
}

/** Returns the cost of simulating one step, in messages. A trainer's step costs about as much as one message. */
const weight = (messages: CommunicationProfile['messages'], trainers: number) => Math.max(messages(trainers), trainers)

/** Returns the number of steps per trainer to simulate for a row. */
function stepsOf({ churn, model, profile: { kind, period, messages } }: Setup, trainers: number): number {
  const most = Math.floor(MAX_MESSAGES[kind] / messages(trainers))
  // An exchange still in progress at the end is not counted, so simulate enough rounds to keep that error small.
  const baseSteps = period > 1 ? (kind === 'other' ? 10 : 2) * period : Math.max(2, Math.min(50, most, Math.ceil(20_000 / trainers)))
  if (churn === undefined) return baseSteps
  const span = Math.ceil(spanOf(churn, trainers) / model.stepMs)
  if ('events' in churn) return Math.max(baseSteps, span)
  // If random failures are far apart, settle for fewer of them, but for at least two.
  const few = Math.max(Math.ceil((span * 2) / TARGET_FAILURES), Math.floor(MAX_SIMULATED_MESSAGES / weight(messages, trainers)))
  return Math.max(baseSteps, Math.min(span, few))
}

/** @throws InvalidParametersError if a row would have too many messages */
function checkLength(setup: Setup, trainers: number): void {
  const { strategy, profile, churn } = setup
  const messages = stepsOf(setup, trainers) * weight(profile.messages, trainers)
  if (messages <= MAX_SIMULATED_MESSAGES) return
  const why = profile.kind === 'other' ? '' : ' because of --churn or --links'
  throw new InvalidParametersError(
    `${strategy.label} on ${count(trainers)} trainers would take ${count(messages)} messages, which must all be simulated${why}; use fewer trainers${churn === undefined ? '' : ' or shorter churn times'}`
  )
}

async function eventRow(setup: Setup, trainers: number): Promise<PlanRow> {
  const { strategy, profile, network, model, delay, delayTrace, churn, checkpointEvery, arithmetic, seed, signal } = setup
  const exchange = strategyNamed(strategy.name)
  // Asynchronous strategies apply an update before they exchange it, so the first round has no exchange and is excluded.
  const warmUp = { time: 0, samples: 0 }
  const warmUpSamples = exchange.synchronous || churn !== undefined ? 0 : model.batch * trainers * profile.period
  const result = await simulate({
    strategy: exchange,
    options: strategy.options,
    trainers,
    workload: modelledWorkload({ size: model.parameters, samples: 1e12, matrices: model.matrices }),
    batch: model.batch,
    budget: model.batch * trainers * stepsOf(setup, trainers),
    excerpt: churn === undefined,
    checkpointEvery: model.batch * trainers * checkpointEvery,
    computeMs: model.stepMs,
    seed,
    delay,
    delayTrace,
    churn,
    network,
    arithmetic,
    signal,
    onStep({ time, samples }) {
      if (warmUp.samples < warmUpSamples && samples >= warmUpSamples) Object.assign(warmUp, { time, samples })
    }
  })
  if (result.deadlocked && isPlugin(strategy.name)) throw deadlockError(strategy.label, result)
  const { samples, time, wire, churned, incomplete } = result
  const samplesPerSecond = ((samples - warmUp.samples) / (time - warmUp.time)) * 1000
  const row = rowOf(setup, trainers, samplesPerSecond, samples === 0 ? 0 : (wire * model.batch) / samples, 'events')
  return { ...row, ...(churn === undefined ? {} : { churned }), ...(incomplete ? { unfinished: true } : {}) }
}

/** Returns the virtual time in ms that a run needs in order to show the effect of churn. */
function spanOf(churn: ChurnSpec, trainers: number): number {
  return 'events' in churn ? (churn.events.at(-1)?.time ?? 0) : (TARGET_FAILURES * churn.mtbf) / trainers
}

/**
 * Returns a function from the number of trainers to the time of an exchange in ms. For an allreduce it is the cost model plus a constant,
 * calibrated against a full simulation, for what the model omits: the strategy's own arithmetic and segments that overtake each other. The
 * time of an all-gather grows linearly with the number of trainers, so it is extrapolated from two simulations.
 */
async function exchangeOf(setup: Setup): Promise<(p: number) => number> {
  const { model, profile } = setup
  // Use equally fast trainers, so that only the exchange adds to the step time.
  const uniform: Setup = { ...setup, delay: { model: 'constant' } }
  const simulated = async (p: number) => ((await eventRow(uniform, p)).stepMs - model.stepMs) * profile.period
  const at = await simulated(CALIBRATION_TRAINERS)
  if (profile.kind === 'gather') {
    const slope = ((await simulated(2 * CALIBRATION_TRAINERS)) - at) / CALIBRATION_TRAINERS
    return p => at + slope * (p - CALIBRATION_TRAINERS)
  }
  const missed = at - allreduceMs(setup, CALIBRATION_TRAINERS)
  return p => Math.max(0, allreduceMs(setup, p) + missed)
}

/** Returns the number of sequential network hops in a large allreduce: halving-doubling if allowed and possible, and otherwise a ring. */
function latencies({ options: { algorithm = 'auto' } }: PlannedStrategy, { direct }: CommunicationProfile, trainers: number): number {
  if (direct) return 2
  const levels = Math.log2(trainers)
  const halving = algorithm === 'auto' || algorithm === 'halving-doubling'
  return Number.isInteger(levels) && halving ? 2 * levels : 2 * (trainers - 1)
}

/**
 * An allreduce of n bytes over p ranks takes s·a + 2(p−1)/p·n·b + (p−1)/p·n·c. Here s is the number of {@link latencies}, a is the mean
 * latency, and b and c are the times to send and to add one byte. The final acknowledgement adds one more latency.
 */
function allreduceMs({ strategy, profile, network, arithmetic }: Setup, p: number): number {
  const { floats, sums } = profile
  const slice = (4 * floats) / p
  const a = (network.latency[0] + network.latency[1]) / 2
  const bytes = 2 * (p - 1) * wireOf(slice, network) * byteTime(network.gbps) + ((p - 1) * slice) / (arithmetic * 1e6)
  return sums * latencies(strategy, profile, p) * a + bytes + a
}

const wireOf = (payload: number, { framing }: NetworkSpec) => payload + (framing ? framingOf(payload) : 0)

/** Computes a row in which each round takes the slowest trainer's compute time plus the exchange. */
function formulaRow(setup: Setup, trainers: number, exchangeMs: number): PlanRow {
  const { model, profile, network } = setup
  const { kind, floats, period } = profile
  const round = slowest(setup, trainers, period) + exchangeMs
  const sent = (trainers - 1) * (kind === 'gather' ? wireOf(4 * floats, network) : 2 * wireOf((4 * floats) / trainers, network))
  return rowOf(setup, trainers, (trainers * period * model.batch * 1000) / round, sent / period, 'formula')
}

/** Returns the time in ms that the slowest trainer needs for `period` steps, averaged over several rounds. */
function slowest({ model, delay, delayTrace, seed }: PlanInit, trainers: number, period: number): number {
  const rounds = Math.max(2, Math.ceil(SAMPLED_STEPS / period))
  const longest = new Float64Array(rounds)
  for (let slot = 0; slot < trainers; slot++) {
    const delays = createDelays(delay, slot, createRng(`${seed}/plan/${slot}`), delayTrace)
    let now = 0
    for (let round = 0; round < rounds; round++) {
      let time = 0
      for (let step = 0; step < period; step++) {
        const ms = delays.next(now, model.stepMs)
        time += ms
        now += ms
      }
      longest[round] = Math.max(longest[round]!, time)
    }
  }
  return longest.reduce((sum, x) => sum + x, 0) / rounds
}

function rowOf(setup: Setup, trainers: number, samplesPerSecond: number, bytesPerStep: number, method: PlanRow['method']): PlanRow {
  const { batch } = setup.model
  return {
    strategy: setup.strategy.label,
    network: setup.network.name,
    trainers,
    samplesPerSecond,
    efficiency: samplesPerSecond / ((trainers * batch * 1000) / aloneMs(setup, trainers)),
    stepMs: (trainers * batch * 1000) / samplesPerSecond,
    bytesPerStep,
    method
  }
}

/** Returns the step time in ms without communication. With a delay trace each trainer has its own speed, and the speeds add up. */
function aloneMs({ model, delayTrace }: PlanInit, trainers: number): number {
  if (delayTrace === undefined) return model.stepMs
  const speeds = delayTrace.times.map(own => own.length / own.reduce((sum, ms) => sum + ms, 0))
  let speed = 0
  for (let slot = 0; slot < trainers; slot++) speed += speeds[slot % speeds.length]!
  return trainers / speed
}
