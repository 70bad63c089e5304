import type { Progress } from '../../job/records.ts'
import type { TrainingRun } from '../run.ts'

const kept = ['parameters', 'optimizer', 'state'] as const
/** What makes up the state of a job at one step. */
export type StateArenas = Record<(typeof kept)[number], Float32Array>

/** What a strategy with rounds goes back to: the state that all ranks last agreed on. */
export class CommittedState {
  readonly #run: TrainingRun
  #copy: (StateArenas & { progress: Progress }) | undefined

  constructor(run: TrainingRun) {
    this.#run = run
  }

  /** Step of the last commit. */
  get step(): number | undefined {
    return this.#copy?.progress.step
  }

  /** That state, which stays until the next commit; undefined before the first. */
  get arenas(): StateArenas | undefined {
    return this.#copy
  }

  /** The state as it now is is what all ranks have agreed on. */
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
    for (const name of kept) this.#copy[name].set(arenas[name])
  }

  /** Local steps since the last commit are nobody's: back to it. @returns whether there were any */
  rollBack(): boolean {
    const copy = this.#copy
    if (copy === undefined || copy.progress.step === this.#run.progress.step) return false
    this.#copy = undefined
    for (const name of kept) this.#run.arenas[name].set(copy[name])
    this.#run.progress = copy.progress
    return true
  }
}
