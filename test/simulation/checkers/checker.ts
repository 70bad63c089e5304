import type { Observer, World } from '../../../mesh/simulation/index.ts'

/**
 * An invariant. `observe` and `sent` are called during the run. `end` is called some time after the faults of a core of nodes have ended.
 *
 * Programs report events with calls such as `host.observe('acked', { epoch, value })`. A checker receives them in order, and throws a
 * `Violation` if its invariant does not hold. It may require only the progress that the core is able to make.
 *
 * Add a new one to the `checkers` of a scenario, and show that it detects a bug. Programs take the step functions of their state machines
 * as options, so a test can pass in one that is broken on purpose, as test/simulation/broken.test.ts does.
 */
export interface Checker extends Observer {
  readonly name: string
  /** Whether `end` would fail for lack of progress, in which case the run continues into the scenario's overtime. */
  waits?(world: World, core: readonly string[]): boolean
  /** @param core - the nodes whose faults have ended; the faults of the other nodes are permanent */
  end?(world: World, core: readonly string[]): void
  /** Returns everything that it remembers. An exhaustive search needs it. */
  snapshot?(): unknown
}

/** A violation of an invariant. */
export class Violation extends Error {
  override name = 'Violation'
  readonly checker: string

  constructor(checker: Checker, message: string) {
    super(`${checker.name}: ${message}`)
    this.checker = checker.name
  }
}
