import type { Progress } from '../../../jobs/records.ts'
import { resizeOptimizer, type StateArenas } from '../../engines/arenas.ts'
import type { TrainingRun } from '../run/run.ts'
import { SlicedCopy } from '../run/sliced-copy.ts'

const STATE_ARENAS = ['parameters', 'optimizer', 'state'] as const

/** Keeps a copy of the state after the last averaging round, so that later local steps can be rolled back when a generation ends. */
export class CommittedState {
  readonly #run: TrainingRun
  #copy: (StateArenas & { progress: Progress }) | undefined
  #saving: SlicedCopy | undefined
  /** The memory of a dropped commit. A new copy beside it would double that memory until the next garbage collection. */
  #spare: StateArenas | undefined

  constructor(run: TrainingRun) {
    this.#run = run
  }

  /** The step of the last commit. */
  get step(): number | undefined {
    return this.#copy?.progress.step
  }

  /** The progress at the last commit. */
  get progress(): Progress | undefined {
    return this.#copy?.progress
  }

  /** The committed state, which does not change until the next commit. It is undefined before the first. */
  get arenas(): StateArenas | undefined {
    this.finishCopy()
    return this.#copy
  }

  /** It is set while the last commit is still being copied. Await it, or call {@link finishCopy}, before anything writes to the state. */
  get copying(): Promise<void> | undefined {
    return this.#saving?.isDone === false ? this.#saving.done : undefined
  }

  finishCopy(): void {
    this.#saving?.finish()
  }

  /** Saves the current state; see {@link copying}. Call it only when all ranks have the same parameters. */
  commit(): void {
    const { arenas, progress, divergence } = this.#run
    const before = this.arenas
    if (before !== undefined) divergence.checkRound(progress.step, arenas.parameters, before.parameters)
    const memory = before ?? this.#spare
    // A script's state may have grown.
    const sized = (name: keyof StateArenas) =>
      memory?.[name].length === arenas[name].length ? memory[name] : new Float32Array(arenas[name].length)
    this.#copy = { progress: { ...progress }, parameters: sized('parameters'), optimizer: sized('optimizer'), state: sized('state') }
    this.#spare = undefined
    this.#saving = copyState(arenas, this.#copy)
  }

  /** Drops the commit, because the run is about to get a state from elsewhere. */
  forget(): void {
    this.#saving?.cancel()
    this.#spare = this.#copy ?? this.#spare
    this.#copy = undefined
  }

  /** Undoes the local steps since the last commit, which no other rank shares. The arenas follow before `toHost` resolves. */
  rollBack(): void {
    if (this.step !== this.#run.progress.step) this.#restore()
  }

  /** Replaces whatever a failed engine has left in the arenas, so that they can be saved. */
  async restoreAfterFailure(): Promise<void> {
    await this.#run.device.forgetFailure()
    this.#restore()
  }

  #restore(): void {
    const copy = this.#copy
    if (copy === undefined) return
    this.finishCopy()
    this.#copy = undefined
    this.#run.device.overwrite(() => {
      resizeOptimizer(this.#run.arenas, copy.optimizer.length)
      const restoring = copyState(copy, this.#run.arenas)
      if (restoring.isDone) return undefined
      return restoring.done.then(() => {
        this.#spare = copy
      })
    })
    this.#run.progress = copy.progress
  }
}

function copyState(from: StateArenas, into: StateArenas): SlicedCopy {
  return new SlicedCopy(STATE_ARENAS.map(name => ({ from: from[name], into: into[name] })))
}
