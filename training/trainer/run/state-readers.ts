/**
 * Lets checkpoints, evaluations and exports read a large state straight from the arenas, where a copy would double a trainer's memory.
 *
 * Two things write to the arenas. One is the training loop. If all ranks step together, the loop itself awaits these tasks between two
 * steps, and no step is applied without it. The other is the start of the next generation, which waits in {@link claimArenas}.
 *
 * For a model with over two million parameters, training does not wait for a checkpoint's flush to disk, except with `--keep-best` or a
 * Caffe model.
 */
import { AbortedError, invariant } from '../../../common/index.ts'
import { holdOptimizer, type StateArenas, sharedCopy, sharedFloats } from '../../engines/arenas.ts'
import { firstNonFinite } from '../../engines/finite.ts'
import { nextTurn } from '../../engines/sliced-work.ts'
import { copySlices } from '../../exchange/slices.ts'
import { traitsOf } from '../../strategies/index.ts'
import type { TrainingRun } from './run.ts'

/** Smaller models are copied, which takes a few milliseconds, so that a change of generation never waits for a disk. */
const MIN_IN_PLACE_FLOATS = 2 ** 21
/** Scanning this many floats takes about a millisecond. */
const SCAN_FLOATS = 2 ** 22

interface Access {
  /** The newest generation that has claimed the arenas. */
  generation: number
  readers: Set<Promise<unknown>>
}

const accesses = new WeakMap<TrainingRun, Access>()

function accessOf(run: TrainingRun): Access {
  const access = accesses.get(run) ?? { generation: 0, readers: new Set() }
  accesses.set(run, access)
  return access
}

/** Whether a run's state is read without a copy. It has to be large, and must not change while the training loop waits. */
export function readsInPlace({ job: { spec }, engine, isAtRest }: TrainingRun): boolean {
  if (engine.layout.total < MIN_IN_PLACE_FLOATS) return false
  const { synchronous, backups } = traitsOf(spec)
  return isAtRest || (synchronous && backups === 0)
}

/**
 * Runs a task that reads the arenas, and keeps the next generation from overwriting them until it has finished.
 *
 * @param generation - the generation whose training loop awaits the task
 * @throws AbortedError if a later generation has already claimed the arenas. That generation repeats the tasks that are due at its step.
 */
export async function whileUnchanged<T>(run: TrainingRun, read: () => Promise<T>, generation?: number): Promise<T> {
  const access = accessOf(run)
  if (generation !== undefined && generation < access.generation) throw new AbortedError(`generation ${generation} has ended`)
  const { step } = run.progress
  const reading = read()
  access.readers.add(reading)
  const result = await reading.finally(() => access.readers.delete(reading))
  invariant(run.progress.step === step, 'no step is applied while the state is read in place')
  return result
}

/** Returns a copy of parameters that may change while the caller waits. */
export async function copyParameters({ arenas, sizes, exclusively }: TrainingRun): Promise<Float32Array> {
  if (exclusively === undefined) return sharedCopy(arenas.parameters)
  const copy = sharedFloats(sizes.size)
  await exclusively(['parameters'], () => copySlices(copy, arenas.parameters))
  return copy
}

/** Has the script of an asynchronous job store its attached objects. Those values stay as they are until `read` has finished. */
export async function withScriptState<T>({ engine, arenas }: TrainingRun, read: (state: Float32Array) => Promise<T>): Promise<T> {
  await engine.update.storeOptimizer?.()
  const release = holdOptimizer(arenas.optimizer)
  return await read(arenas.optimizer).finally(release)
}

/** Resolves when `generation` may write to the arenas, because no task of {@link whileUnchanged} is running. */
export async function claimArenas(run: TrainingRun, generation: number): Promise<void> {
  const access = accessOf(run)
  access.generation = Math.max(access.generation, generation)
  while (access.readers.size > 0) await Promise.allSettled(access.readers)
}

/**
 * Like `DivergenceDetector.checkState`, but yields to the event loop while it scans a large state.
 *
 * @throws GradmeshError if the run has diverged
 */
export async function checkFinite({ divergence }: TrainingRun, step: number, arenas: Partial<StateArenas>): Promise<void> {
  for (const values of Object.values(arenas)) {
    for (let at = 0; at < values.length; at += SCAN_FLOATS) {
      if (at > 0) await nextTurn()
      if (firstNonFinite(values.subarray(at, at + SCAN_FLOATS)) >= 0) return divergence.checkState(step, arenas)
    }
  }
  divergence.throwIfDiverged()
}
