import { InvalidParametersError } from '../../common/index.ts'
import { isPower, modelledWorkload, networkPresets, segmentOf, simulate, strategyNamed } from '../simulator/index.ts'
import type { PlannedModel } from './models.ts'

/** A strategy with the options it is planned with. */
export interface PlannedStrategy {
  name: string
  options: Record<string, string | number | boolean>
  label: string
}

/** How a strategy exchanges a model. */
export interface Nature {
  /** All sum the same floats; each sends all its own to every other; or neither, which no formula stands for. */
  kind: 'allreduce' | 'gather' | 'other'
  /** Steps from one exchange to the next. */
  period: number
  /** Floats that an exchange sums, or that each sends to every other. */
  floats: number
  /** Sums of an exchange, one after the other. */
  sums: number
  /** Each sends each other its slice at once, as what is encoded goes, and no algorithm says how. */
  direct: boolean
  /** Messages of so many trainers together in a step, in the mean. */
  messages(trainers: number): number
}

/** Virtual ms of the run that looks for exchanges, with a step a ms: rounds of more steps are not found. */
const LONGEST = 20_000

/** Finds out how a strategy exchanges, by small runs of it. @throws InvalidParametersError, AbortedError */
export async function natureOf(strategy: PlannedStrategy, model: PlannedModel, signal: AbortSignal): Promise<Nature> {
  const { synchronous, backups, create } = strategyNamed(strategy.name)
  const { options } = strategy
  const period = await periodOf(strategy, signal)
  const steps = synchronous ? 2 * period : Math.max(20, 10 * period)
  const exchange = async (trainers: number) => {
    const { payload, messages } = await simulate({
      strategy: strategyNamed(strategy.name),
      options,
      trainers,
      workload: modelledWorkload({ size: model.parameters, samples: 1e9, matrices: model.matrices }),
      batch: 1,
      budget: trainers * steps,
      computeMs: 10,
      seed: 1,
      network: networkPresets['ideal']!,
      signal
    })
    const exchanges = (trainers * steps) / period
    return { floats: payload / 4 / exchanges, messages: messages / exchanges }
  }
  const [two, four, eight] = [await exchange(2), await exchange(4), await exchange(8)]
  const grows = (by4: number, by8: number) =>
    Math.abs(four.floats / two.floats - by4) < 0.01 * by4 && Math.abs(eight.floats / two.floats - by8) < 0.01 * by8
  const { floats } = two
  const sums = isPower(options['codec']) ? 2 : 1
  // who does not wait for all takes less time than any formula of sums
  const waits = synchronous && (backups?.(create(options)) ?? 0) === 0
  if (waits && grows(2 * (3 / 4), 2 * (7 / 8))) {
    const segment = Number(options['segment'] ?? segmentOf(floats / sums))
    const direct = options['codec'] !== undefined && !isPower(options['codec'])
    const pieces = (p: number) => (direct ? 1 : Math.ceil(floats / sums / p / segment))
    // as on a ring, whatever the algorithm
    const messages = (p: number) => (2 * p * (p - 1) * pieces(p) * sums) / period
    return { kind: 'allreduce', period, floats, sums, direct, messages }
  }
  if (waits && grows(3, 7)) return { kind: 'gather', period, floats, sums: 1, direct: false, messages: p => (p * (p - 1)) / period }
  // some send to every other, others to a few, or to one more with each doubling
  const all = (synchronous && !waits) || eight.messages > 1.8 * four.messages
  const messages = (p: number) => (p * eight.messages * (all ? (p - 1) / 7 : Math.max(1, Math.log2(p) / 3))) / period
  return { kind: 'other', period, floats, sums, direct: false, messages }
}

/** Steps between exchanges: over links of a second, the first pause tells. */
async function periodOf({ name, options, label }: PlannedStrategy, signal: AbortSignal): Promise<number> {
  let before = 0
  let steps = 0
  let period: number | undefined
  await simulate({
    strategy: strategyNamed(name),
    options,
    trainers: 2,
    workload: modelledWorkload({ size: 10_000, samples: 1e9 }),
    batch: 1,
    budget: 4 * LONGEST,
    computeMs: 1,
    seed: 1,
    network: { name: 'far', latency: [1000, 1000], gbps: Number.POSITIVE_INFINITY, framing: false },
    maxTime: LONGEST,
    onStep: ({ trainer, time }) => {
      if (trainer !== 't0' || period !== undefined) return
      if (time - before > 500) period = Math.max(1, steps)
      before = time
      steps++
    },
    signal
  })
  // those that never pause exchange at each step
  if (period !== undefined || !strategyNamed(name).synchronous) return period ?? 1
  throw new InvalidParametersError(
    `${label} exchanges less than once in ${LONGEST} steps, which costs nothing worth planning; give a shorter round`
  )
}
