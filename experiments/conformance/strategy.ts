import { AbortedError, InvalidParametersError } from '../../common/index.ts'
import { Guard, guardedStrategy } from '../../training/plugins/index.ts'
import { type ExchangeStrategy, overChannels, type StrategyOptions } from '../../training/strategies/index.ts'
import { type ChurnEvent, parseDelay, parseNetwork, type SimulationResult, simulate } from '../simulator/index.ts'
import { withContract } from './contract.ts'
import { CONDITIONS, measureProgress, type ProgressRun } from './progress.ts'
import { lossAt, quadraticWorkload, SIZE, SPREAD } from './quadratic.ts'

export interface CheckStrategyOptions {
  /** The strategy's options. */
  options?: StrategyOptions
  /** The number of steps per trainer in each scenario. Raise it if the strategy rarely exchanges. @default 200 */
  steps?: number
  /** The learning rate on the test problem, which is a quadratic with a curvature of 1. @default 0.05 */
  lr?: number
  /** Determines the timing of computations and transfers. @default 1 */
  seed?: number
  /**
   * Also trains three trainers with a constant gradient under each {@link ProgressRun.condition}. It receives each run, and returns the
   * least and the most progress that the update rule should make in it, or undefined to accept any.
   */
  progress?(run: ProgressRun): readonly [least: number, most: number] | undefined
  signal?: AbortSignal
}

interface Scenario {
  /** Completes the sentence "The strategy fails …". */
  name: string
  trainers: number
  /** The changes of membership. Each happens after a fraction of the time that the run would take without them. */
  churn?: [fraction: number, event: ChurnEvent['event'], slots: number[]][]
  /** Whether the run is twice as long, with a negligible learning rate in its second half. */
  coolsDown?: boolean
}

const BATCH = 4
const COMPUTE_MS = 10
/** Four trainers that never exchange end at a Euclidean distance of about SPREAD·√(3/4 · SIZE) from their mean. This is half of that. */
const MAX_CONSENSUS_DISTANCE = 0.5 * SPREAD * Math.sqrt(0.75 * SIZE)
/** Equal replicas can differ from their mean by the rounding of float64. */
const ROUNDING = 1e-12

/** The learning rate does not drop to 0, because a strategy may divide by it. */
const COOLDOWN_FACTOR = 1e-3

const STEADY: Scenario = { name: 'with 4 trainers', trainers: 4 }
/**
 * While the trainers learn, some 1 ÷ lr local steps take each one back to its own minimum, so a correct strategy that rarely exchanges can
 * end as far apart as one that never does. Once they stop learning, only the exchanges move the replicas.
 */
const COOLDOWN: Scenario = { name: 'when the learning rate drops halfway', trainers: 4, coolsDown: true }
const SCENARIOS: Scenario[] = [
  STEADY,
  COOLDOWN,
  { name: 'with 1 trainer', trainers: 1 },
  {
    name: 'when a trainer is killed, one joins and one leaves',
    trainers: 4,
    churn: [
      [0.2, 'kill', [1]],
      [0.4, 'join', [4]],
      [0.7, 'leave', [0]]
    ]
  },
  {
    name: 'when all trainers are killed and others resume from a checkpoint',
    trainers: 3,
    churn: [
      [0.6, 'kill', [0, 1, 2]],
      [0.7, 'join', [0, 1]]
    ]
  }
]

/**
 * Trains a small problem with a strategy on simulated trainers with uneven speeds, while trainers are killed, join, leave and resume from a
 * checkpoint. It checks that every run finishes and lowers the loss, that the replicas agree, that the same seed gives the same run, and
 * that the strategy never touches a range that is in transit.
 *
 * @throws InvalidParametersError that names the scenario and the first violation
 */
export async function checkStrategy(strategy: ExchangeStrategy<any>, settings: CheckStrategyOptions = {}): Promise<void> {
  const guard = new Guard('the strategy')
  const guarded = overChannels(guardedStrategy(guard, strategy))
  guarded.create(settings.options ?? {})
  for (const scenario of SCENARIOS) {
    await naming(`${strategy.name} fails ${scenario.name}`, async () => {
      const result = await run(withContract(guarded, guard), scenario, settings)
      checkResult(guard, result, strategy.synchronous)
      if (scenario === COOLDOWN && result.final!.consensus > MAX_CONSENSUS_DISTANCE) {
        guard.fail('leaves the replicas almost as far apart as no exchange would')
      }
      if (scenario !== STEADY) return
      const again = await run(withContract(guarded, guard), scenario, settings)
      if (again.hash !== result.hash || again.final?.loss !== result.final?.loss) {
        guard.fail('gives different results for the same seed; use only env.now and env.random, and keep no state outside create()')
      }
    })
  }
  const { progress } = settings
  if (progress === undefined) return
  for (const condition of CONDITIONS) {
    await naming(`${strategy.name} fails with a constant gradient under the condition '${condition}'`, async () => {
      const measured = await measureProgress(withContract(guarded, guard), condition, settings)
      const [least, most] = progress(measured) ?? [-Infinity, Infinity]
      if (measured.progress >= least && measured.progress <= most) return
      guard.fail(`makes a progress of ${measured.progress.toFixed(2)} instead of ${least.toFixed(2)} to ${most.toFixed(2)}`)
    })
  }
}

/** Runs a check, and puts `context` in front of its error. */
async function naming(context: string, check: () => Promise<void>): Promise<void> {
  try {
    await check()
  } catch (cause) {
    if (cause instanceof AbortedError) throw cause
    throw new InvalidParametersError(`${context}: ${(cause as Error).message}`, { cause })
  }
}

function run(
  strategy: ExchangeStrategy<any>,
  { trainers, churn, coolsDown }: Scenario,
  settings: CheckStrategyOptions
): Promise<SimulationResult> {
  const { options = {}, steps = 200, lr = 0.05, seed = 1, signal } = settings
  const budget = trainers * steps * BATCH * (coolsDown ? 2 : 1)
  const events = churn?.flatMap(([fraction, event, slots]) => slots.map(slot => ({ time: fraction * steps * COMPUTE_MS, event, slot })))
  return simulate({
    ...{ strategy, options, trainers, batch: BATCH, budget, computeMs: COMPUTE_MS, seed, signal },
    workload: quadraticWorkload(step => (coolsDown && step >= steps ? COOLDOWN_FACTOR * lr : lr), budget),
    delay: parseDelay('lognormal:0.3'),
    network: parseNetwork('1ms/1gbps'),
    churn: events && { events },
    detection: 5 * COMPUTE_MS,
    checkpointEvery: Math.ceil(budget / 10)
  })
}

function checkResult(guard: Guard, { diverged, incomplete, deadlocked, samples, final }: SimulationResult, synchronous: boolean): void {
  if (diverged) guard.fail('makes the loss diverge')
  if (incomplete || deadlocked || final === undefined)
    guard.fail(`stops after ${samples} samples; some trainer never asks for its next 'compute'`)
  const initial = lossAt(new Float32Array(SIZE))
  if (!(final.loss < 0.9 * initial)) guard.fail(`does not learn: the loss went from ${initial.toFixed(3)} to ${final.loss.toFixed(3)}`)
  if (synchronous && final.consensus > ROUNDING) guard.fail('is synchronous, but its replicas differ after the last step')
}
