// The papers' outer optimizers overshoot at first, and need many rounds to settle. DiLoCo's first step is 1.33 times the trainers' mean.
import type { ResolvedSpec } from '../../spec/spec.ts'
import { strategyNamed } from '../../strategies/index.ts'

const MIN_ROUNDS = 20

const NO_OUTER_STEP = { 'outer-lr': 1, 'outer-momentum': 0 }

/** The options with which each strategy takes the plain mean. */
const PLAIN_MEAN = new Map<string, Record<string, number>>([
  ['bmuf', { 'block-rate': 1, 'block-momentum': 0 }],
  ['slowmo', { alpha: 1, beta: 0 }],
  ...['diloco', 'streaming-diloco', 'async-diloco', 'decoupled-diloco', 'noloco'].map(name => [name, NO_OUTER_STEP] as const)
])

/**
 * Turns the outer optimizer off if a script has too few rounds for it, and the user has set neither its options nor `h`.
 *
 * @param epochSize - the samples of an epoch
 */
export function withShortJobDefaults(spec: ResolvedSpec, epochSize: number): { spec: ResolvedSpec; warnings: string[] } {
  const { strategy: name, strategyOptions: given } = spec
  const options = { ...PLAIN_MEAN.get(name) }
  if (!PLAIN_MEAN.has(name) || ['h', ...Object.keys(options)].some(key => key in given)) return { spec, warnings: [] }
  const strategy = strategyNamed(name)
  const h = strategy.localSteps!(strategy.create(given))
  const steps = Math.min(spec.steps ?? Number.POSITIVE_INFINITY, spec.epochs * Math.ceil(epochSize / spec.globalBatch!))
  if (steps >= MIN_ROUNDS * h) return { spec, warnings: [] }
  const shorter = Math.max(1, Math.floor(steps / MIN_ROUNDS))
  // It applies only a fraction of each push, so it needs many pushes, and a slow trainer's first one must not come near the end.
  if (name === 'async-diloco') Object.assign(options, { h: shorter, dynamic: given['dynamic'] ?? true })
  const chosen = Object.entries(options).map(([key, value]) => `${key}=${value}`)
  const warning =
    `the outer optimizer of ${name} needs about ${MIN_ROUNDS} rounds of ${h} steps, but the script takes only ${steps} steps, ` +
    `so the job uses ${chosen.join(', ')}; to keep that optimizer, pass a lower --strategy-option h=N`
  return { spec: { ...spec, strategyOptions: { ...given, ...options } }, warnings: [warning] }
}
