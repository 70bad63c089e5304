import { createRng, InvalidParametersError } from '../../common/index.ts'
import { count } from '../../common/text/index.ts'
import {
  byteTime,
  type ChurnSpec,
  createDelays,
  type DelaySpec,
  type DelayTrace,
  framingOf,
  modelledWorkload,
  type NetworkSpec,
  type SimulationInit,
  simulate,
  strategyNamed
} from '../simulator/index.ts'
import { type Nature, natureOf, type PlannedStrategy } from './communication-profile.ts'
import type { PlannedModel } from './models.ts'

/** One line of a plan. */
export interface PlanRow {
  strategy: string
  network: string
  trainers: number
  /** Of all trainers together. */
  samplesPerSecond: number
  /** Throughput over that of as many trainers that exchange nothing, and are never slow or as slow as a trace says. */
  efficiency: number
  /** Time a step takes in the mean, ms. */
  stepMs: number
  /** Bytes a trainer sends in a step, in the mean, framing included. */
  bytesPerStep: number
  /** `events`: every message was simulated; `formula`: the cost model of an allreduce, or the line that gathering grows along. */
  method: 'events' | 'formula'
  /** Trainers that died, left or came meanwhile. */
  churned?: number
  /** Churn left nobody to train, or nobody the time to get further: figures are of what was done until then. */
  unfinished?: true
}

/** Messages of one row that are simulated; a row of more is computed where a formula is known. Those of gathering cost more each. */
const MAX_MESSAGES = { allreduce: 60_000, gather: 15_000, other: 120_000 }
/** Messages of a row that no formula can stand for: about a minute of simulation. */
const MAX_SIMULATED = 2_000_000
/** Failures that a run under a mean time between them should see. */
const FAILURES = 10
/** Trainers of the run that a formula is held against. */
const CALIBRATION = 8
/** Steps of the computing times that a formula's mean is taken over. */
const DRAWS = 64

export interface PlanInit {
  model: PlannedModel
  strategies: readonly PlannedStrategy[]
  networks: readonly NetworkSpec[]
  trainers: readonly number[]
  delay: DelaySpec
  delayTrace?: DelayTrace
  churn?: ChurnSpec
  /** Steps of all trainers between two checkpoints, which matter where all of them die. */
  checkpointEvery: number
  /** GB/s that a trainer's main thread adds up. */
  arithmetic: number
  seed: number
  signal: AbortSignal
  onRow?(row: PlanRow): void
}

/**
 * Throughput, efficiency and bytes for each strategy, network and number of trainers.
 *
 * @throws InvalidParametersError before anything was simulated, where a row would take too long; AbortedError
 */
export async function plan(init: PlanInit): Promise<PlanRow[]> {
  const { networks, trainers, model, signal } = init
  const natures: Nature[] = []
  for (const strategy of init.strategies) {
    const nature = await natureOf(strategy, model, signal)
    for (const network of networks)
      for (const p of trainers) if (!byFormula(init, nature, network, p)) checkLength(init, strategy, nature, p)
    natures.push(nature)
  }
  const rows: PlanRow[] = []
  for (const [i, strategy] of init.strategies.entries()) {
    const nature = natures[i]!
    for (const network of networks) {
      let exchange: ((trainers: number) => number) | undefined
      for (const p of trainers) {
        let row: PlanRow
        if (byFormula(init, nature, network, p)) {
          exchange ??= await exchangeOf(init, strategy, nature, network)
          row = formulaRow(init, strategy, nature, network, p, exchange(p))
        } else row = await eventRow(init, strategy, nature, network, p)
        rows.push(row)
        init.onRow?.(row)
      }
    }
  }
  return rows
}

/** Whether a formula stands for a row that has too many messages. */
function byFormula({ churn }: PlanInit, { kind, period, messages }: Nature, network: NetworkSpec, trainers: number): boolean {
  return kind !== 'other' && churn === undefined && network.links === undefined && 2 * period * messages(trainers) > MAX_MESSAGES[kind]
}

/** What a step costs to simulate, in messages: each trainer's own takes as long as one. */
const weight = (messages: Nature['messages'], trainers: number) => Math.max(messages(trainers), trainers)

/** Steps of each trainer that a row is simulated for. */
function stepsOf({ churn, model }: PlanInit, { kind, period, messages }: Nature, trainers: number): number {
  const most = Math.floor(MAX_MESSAGES[kind] / messages(trainers))
  // an exchange that is still under way at the end does not count: of few it would be much
  const calm = period > 1 ? (kind === 'other' ? 10 : 2) * period : Math.max(2, Math.min(50, most, Math.ceil(20_000 / trainers)))
  if (churn === undefined) return calm
  const span = Math.ceil(spanOf(churn, trainers) / model.stepMs)
  if ('events' in churn) return Math.max(calm, span)
  // Failures at random may be fewer where they are far apart, but two at least.
  const few = Math.max(Math.ceil((span * 2) / FAILURES), Math.floor(MAX_SIMULATED / weight(messages, trainers)))
  return Math.max(calm, Math.min(span, few))
}

/** @throws InvalidParametersError where a row would have too many messages */
function checkLength(init: PlanInit, { label }: PlannedStrategy, nature: Nature, trainers: number): void {
  const messages = stepsOf(init, nature, trainers) * weight(nature.messages, trainers)
  if (messages <= MAX_SIMULATED) return
  const why = nature.kind === 'other' ? '' : ' where there is churn or links differ'
  throw new InvalidParametersError(
    `${label} on ${count(trainers)} trainers would take ${count(messages)} messages, which are all simulated${why}; give fewer trainers${init.churn === undefined ? '' : ' or shorter times'}`
  )
}

async function eventRow(
  init: PlanInit,
  strategy: PlannedStrategy,
  nature: Nature,
  network: NetworkSpec,
  trainers: number
): Promise<PlanRow> {
  const { model, delay, delayTrace, churn, checkpointEvery, arithmetic, seed, signal } = init
  const exchange = strategyNamed(strategy.name)
  // asynchronous strategies apply before they exchange: the first steps have no exchange before them
  const begun = { time: 0, samples: 0 }
  const turn = exchange.synchronous || churn !== undefined ? 0 : model.batch * trainers * nature.period
  const simulation: SimulationInit = {
    strategy: exchange,
    options: strategy.options,
    trainers,
    workload: modelledWorkload({ size: model.parameters, samples: 1e12, matrices: model.matrices }),
    batch: model.batch,
    budget: model.batch * trainers * stepsOf(init, nature, trainers),
    checkpointEvery: model.batch * trainers * checkpointEvery,
    computeMs: model.stepMs,
    seed,
    delay,
    ...(delayTrace === undefined ? {} : { delayTrace }),
    ...(churn === undefined ? {} : { churn }),
    network,
    arithmetic,
    signal,
    onStep({ time, samples }) {
      if (begun.samples < turn && samples >= turn) Object.assign(begun, { time, samples })
    }
  }
  const { samples, time, wire, churned, incomplete } = await simulate(simulation)
  const row = rowOf(
    init,
    strategy,
    network,
    trainers,
    ((samples - begun.samples) / (time - begun.time)) * 1000,
    samples === 0 ? 0 : (wire * model.batch) / samples,
    'events'
  )
  return { ...row, ...(churn === undefined ? {} : { churned }), ...(incomplete ? { unfinished: true } : {}) }
}

/** Virtual ms that a run must last to see what churn does. */
function spanOf(churn: ChurnSpec, trainers: number): number {
  return 'events' in churn ? (churn.events.at(-1)?.time ?? 0) : (FAILURES * churn.mtbf) / trainers
}

/**
 * ms that an exchange takes, by trainers: the cost model, moved by what it misses where every message is simulated (the strategy's own arithmetic,
 * segments that overtake). Where each sends all to every other, what takes time grows by as much with each trainer: a line through two simulations.
 */
async function exchangeOf(init: PlanInit, strategy: PlannedStrategy, nature: Nature, network: NetworkSpec): Promise<(p: number) => number> {
  // equally fast trainers, so that nothing but the exchange differs
  const calm: PlanInit = { ...init, delay: { model: 'constant' } }
  const simulated = async (p: number) => ((await eventRow(calm, strategy, nature, network, p)).stepMs - init.model.stepMs) * nature.period
  const at = await simulated(CALIBRATION)
  if (nature.kind === 'gather') {
    const slope = ((await simulated(2 * CALIBRATION)) - at) / CALIBRATION
    return p => at + slope * (p - CALIBRATION)
  }
  const formula = (p: number) => allreduceMs(init, strategy, nature, network, p)
  const missed = at - formula(CALIBRATION)
  return p => Math.max(0, formula(p) + missed)
}

/** Latencies that the sum of a large array takes, one after the other: halving-doubling where the strategy may and can use it, else a ring. */
function latencies({ options: { algorithm = 'auto' } }: PlannedStrategy, { direct }: Nature, trainers: number): number {
  if (direct) return 2
  const levels = Math.log2(trainers)
  const halving = algorithm === 'auto' || algorithm === 'halving-doubling'
  return Number.isInteger(levels) && halving ? 2 * levels : 2 * (trainers - 1)
}

/**
 * An allreduce of n bytes over p ranks takes s·a + 2(p−1)/p·n·b + (p−1)/p·n·c, s the {@link latencies}, a one in the mean, b and c the times of a
 * byte on the wire and in the addition; with a receipt after it.
 */
function allreduceMs({ arithmetic }: PlanInit, strategy: PlannedStrategy, nature: Nature, network: NetworkSpec, p: number): number {
  const { floats, sums } = nature
  const slice = (4 * floats) / p
  const a = (network.latency[0] + network.latency[1]) / 2
  const bytes = 2 * (p - 1) * wireOf(slice, network) * byteTime(network.gbps) + ((p - 1) * slice) / (arithmetic * 1e6)
  return sums * latencies(strategy, nature, p) * a + bytes + a
}

const wireOf = (payload: number, { framing }: NetworkSpec) => payload + (framing ? framingOf(payload) : 0)

/** The step's slowest computation, and the exchange after it. */
function formulaRow(
  init: PlanInit,
  strategy: PlannedStrategy,
  { kind, floats, period }: Nature,
  network: NetworkSpec,
  trainers: number,
  exchangeMs: number
): PlanRow {
  const { batch } = init.model
  const round = slowest(init, trainers, period) + exchangeMs
  const sent = (trainers - 1) * (kind === 'gather' ? wireOf(4 * floats, network) : 2 * wireOf((4 * floats) / trainers, network))
  return rowOf(init, strategy, network, trainers, (trainers * period * batch * 1000) / round, sent / period, 'formula')
}

/** The mean over rounds of the longest time that a trainer computes for `period` steps, ms. */
function slowest({ model, delay, delayTrace, seed }: PlanInit, trainers: number, period: number): number {
  const rounds = Math.max(2, Math.ceil(DRAWS / period))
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

function rowOf(
  init: PlanInit,
  { label }: PlannedStrategy,
  network: NetworkSpec,
  trainers: number,
  samplesPerSecond: number,
  bytesPerStep: number,
  method: PlanRow['method']
): PlanRow {
  const { batch } = init.model
  return {
    strategy: label,
    network: network.name,
    trainers,
    samplesPerSecond,
    efficiency: samplesPerSecond / ((trainers * batch * 1000) / aloneMs(init, trainers)),
    stepMs: (trainers * batch * 1000) / samplesPerSecond,
    bytesPerStep,
    method
  }
}

/** ms that a step takes trainers that exchange nothing: under a trace each goes at its own speed, and their speeds add up. */
function aloneMs({ model, delayTrace }: PlanInit, trainers: number): number {
  if (delayTrace === undefined) return model.stepMs
  const speeds = delayTrace.times.map(own => own.length / own.reduce((sum, ms) => sum + ms, 0))
  let speed = 0
  for (let slot = 0; slot < trainers; slot++) speed += speeds[slot % speeds.length]!
  return trainers / speed
}
