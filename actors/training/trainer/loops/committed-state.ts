import type { Progress } from '../../../jobs/records.ts'
import { resizeOptimizer, type StateArenas } from '../../engines/arenas.ts'
import type { TrainingRun } from '../run/run.ts'

const STATE_ARENAS = ['parameters', 'optimizer', 'state'] as const

/** Keeps a copy of the state after the last averaging round, so that later local steps can be rolled back when a generation ends. */
export class CommittedState {
  readonly #run: TrainingRun
  #copy: (StateArenas & { progress: Progress }) | undefined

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
    return this.#copy
  }

  /** Saves the current state. Call it only when all ranks have the same parameters. */
  commit(): void {
    const { arenas, progress } = this.#run
    const { parameters, optimizer, state } = arenas
    if (this.#copy !== undefined) this.#run.divergence.checkRound(progress.step, parameters, this.#copy.parameters)
    this.#copy ??= {
      progress,
      parameters: new Float32Array(parameters.length),
      optimizer: new Float32Array(optimizer.length),
      state: new Float32Array(state.length)
    }
    this.#copy.progress = { ...progress }
    // A script's state may have grown.
    if (this.#copy.optimizer.length !== optimizer.length) this.#copy.optimizer = new Float32Array(optimizer.length)
    for (const name of STATE_ARENAS) this.#copy[name].set(arenas[name])
  }

  /** Drops the copy, because the run is about to get a state from elsewhere. */
  forget(): void {
    this.#copy = undefined
  }

  /** Undoes the local steps since the last commit, which no other rank shares. */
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
    this.#copy = undefined
    this.#run.device.overwrite(() => {
      resizeOptimizer(this.#run.arenas, copy.optimizer.length)
      for (const name of STATE_ARENAS) this.#run.arenas[name].set(copy[name])
    })
    this.#run.progress = copy.progress
  }
}
