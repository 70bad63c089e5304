// Warns of strategies whose defaults train badly. `npm run test:strategies -- learning` simulates four trainers that take 600 steps of
// AdamW with a tiny GPT. Allreduce ends at a loss of 0.63, and at 0.90 with half of the steps. The strategies with their own update rule
// need another learning rate than AdamW.
import type { ResolvedSpec } from '../spec/spec.ts'

/**
 * The strategies that end worse on a small language model than allreduce does in half of the steps, each with a similar one that does not.
 * test/training/strategies/defaults.ts checks both.
 */
export const WEAK_DEFAULTS: ReadonlyMap<string, string> = new Map([
  ...['bmuf', 'slowmo', 'sparseloco'].map(name => [name, 'local-sgd'] as const),
  ...['noloco', 'easgd', 'eamsgd', 'softsync', 'downpour', 'fasgd', 'dc-asgd', 'ssp'].map(name => [name, 'gossip'] as const)
])

/** These options leave a strategy's update rule as it is. */
const TRANSFER_OPTIONS = ['codec', 'algorithm', 'segment', 'shards', 'slots', 'patience']

/** Warns of such a strategy, unless the user has tuned it. */
export function weakDefaultsWarnings({ strategy, strategyOptions }: Pick<ResolvedSpec, 'strategy' | 'strategyOptions'>): string[] {
  const better = WEAK_DEFAULTS.get(strategy)
  if (better === undefined || Object.keys(strategyOptions).some(key => !TRANSFER_OPTIONS.includes(key))) return []
  return [
    `with its defaults and AdamW's learning rate, ${strategy} trains a small language model to a clearly worse loss than allreduce does; ` +
      `tune its options and the rate, or pass --strategy ${better}`
  ]
}
