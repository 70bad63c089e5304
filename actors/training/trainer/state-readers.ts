/**
 * Lets checkpoints, evaluations and exports read a large state straight from the arenas, where a copy would double a trainer's memory.
 *
 * Two things write to the arenas. One is the training loop. If all ranks step together, the loop itself awaits these tasks between two
 * steps, and no step is applied without it. The other is the start of the next generation, which waits for {@link readersFinished}.
 */
import { setImmediate } from 'node:timers/promises'
import { invariant } from '../../../common/index.ts'
import { strategyNamed } from '../strategies/index.ts'
import type { StateArenas } from './arenas.ts'
import { firstNonFinite } from './divergence.ts'
import type { TrainingRun } from './run.ts'

/** Smaller models are copied, which takes a few milliseconds, so that a change of generation never waits for a disk. */
const MIN_IN_PLACE_FLOATS = 2 ** 21
/** Scanning this many floats takes about a millisecond. */
const SCAN_FLOATS = 2 ** 22

const readers = new WeakMap<TrainingRun, Promise<unknown>>()

/** Whether a run's state is read without a copy. It has to be large, and must not change while the training loop waits. */
export function readsInPlace({ job: { spec }, engine }: TrainingRun): boolean {
  const strategy = strategyNamed(spec.strategy)
  if (engine.layout.total < MIN_IN_PLACE_FLOATS || !strategy.synchronous) return false
  return (strategy.backups?.(strategy.create(spec.strategyOptions ?? {})) ?? 0) === 0
}

/** Runs a task that reads the arenas, and keeps the next generation from overwriting them until it has finished. */
export async function whileUnchanged<T>(run: TrainingRun, read: () => Promise<T>): Promise<T> {
  const { step } = run.progress
  const reading = read()
  // The results are dropped, so that a long run does not collect them.
  readers.set(
    run,
    Promise.allSettled([readers.get(run), reading]).then(() => undefined)
  )
  const result = await reading
  invariant(run.progress.step === step, 'no step is applied while the state is read in place')
  return result
}

/** Resolves when no task of {@link whileUnchanged} is running. */
export async function readersFinished(run: TrainingRun): Promise<void> {
  for (let awaited: unknown; awaited !== readers.get(run); await awaited) awaited = readers.get(run)
}

/**
 * Like `DivergenceDetector.checkState`, but yields to the event loop while it scans a large state.
 *
 * @throws GradmeshError if the run has diverged
 */
export async function checkFinite({ divergence }: TrainingRun, step: number, arenas: Partial<StateArenas>): Promise<void> {
  for (const values of Object.values(arenas)) {
    for (let at = 0; at < values.length; at += SCAN_FLOATS) {
      if (at > 0) await setImmediate()
      if (firstNonFinite(values.subarray(at, at + SCAN_FLOATS)) >= 0) return divergence.checkState(step, arenas)
    }
  }
  divergence.throwIfDiverged()
}
