import type { Progress } from '../../../jobs/records.ts'
import { holdOptimizer, resizeOptimizer, type StateArenas } from '../../engines/arenas.ts'
import type { ResidentArena } from '../../engines/engine.ts'
import { SlicedWork } from '../../engines/sliced-work.ts'
import { copySlices, type Slices } from '../../exchange/slices.ts'
import type { CommitPlan } from '../../job/strategy-memory.ts'
import type { TrainingRun } from '../run/run.ts'

/** Keeps the state after the last averaging round, so that later local steps can be rolled back when a generation ends. */
export class CommittedState {
  readonly plan: CommitPlan
  readonly #run: TrainingRun
  #copy: (StateArenas & { progress: Progress }) | undefined
  #saving: SlicedWork | undefined
  #downloading: Promise<void> | undefined
  #releaseOptimizer = () => {}
  /** It is set while the commit lacks the state of a script that has waited for the merge. */
  #scriptContinues: PromiseWithResolvers<void> | undefined
  /** The memory of a dropped commit. A new copy beside it would double that memory until the next garbage collection. */
  #spare: StateArenas | undefined

  constructor(run: TrainingRun, plan: CommitPlan = {}) {
    this.#run = run
    this.plan = plan
  }

  /** The step of the last commit. */
  get step(): number | undefined {
    return this.#copy?.progress.step
  }

  /** The progress at the last commit. */
  get progress(): Progress | undefined {
    return this.#copy?.progress
  }

  /** The committed state, from the end of {@link copying} until the next round ends. It is undefined before the first commit. */
  get arenas(): StateArenas | undefined {
    this.finishCopy()
    return this.#copy
  }

  /** The arenas that must be on the host for a commit. */
  get needed(): ResidentArena[] {
    return this.plan.holdsOptimizer ? ['parameters'] : ['parameters', 'optimizer']
  }

  /** It is set while the last commit is still being copied. Await it before the next step. */
  get copying(): Promise<void> | undefined {
    return this.#downloading ?? this.reading
  }

  /** It is set while that copy reads the arenas. Await it, or call {@link finishCopy}, before anything writes to them. */
  get reading(): Promise<void> | undefined {
    return this.#saving?.isDone === false ? this.#saving.done : undefined
  }

  finishCopy(): void {
    this.#saving?.finish()
  }

  /**
   * Saves the current state; see {@link copying}. Call it only when all ranks have the same parameters.
   *
   * @param endsRound - whether the strategy has asked for it, and so has set its anchor
   */
  commit(endsRound = false): void {
    const { arenas, progress, divergence } = this.#run
    const { usesAnchor, sharesState, holdsOptimizer } = this.plan
    const before = this.arenas
    if (before !== undefined) divergence.checkRound(progress.step, arenas.parameters, before.parameters)
    const memory = before ?? this.#spare
    // A script's state may have grown.
    const sized = (name: keyof StateArenas) =>
      memory?.[name].length === arenas[name].length ? memory[name] : new Float32Array(arenas[name].length)
    const state = sharesState ? arenas.state : sized('state')
    const parameters = usesAnchor ? state.subarray(0, arenas.parameters.length) : sized('parameters')
    this.#copy = { progress: { ...progress }, parameters, state, optimizer: holdsOptimizer ? new Float32Array(0) : sized('optimizer') }
    this.#spare = undefined
    const names: (keyof StateArenas)[] = ['state']
    if (!(usesAnchor && endsRound)) names.push('parameters')
    if (!holdsOptimizer) names.push('optimizer')
    this.#saving = copyState(this.#copy, arenas, names)
    if (holdsOptimizer) this.#holdOptimizer(this.#copy, endsRound && this.#run.awaitsMerge)
  }

  /** Completes a commit for which a script has waited. Its state must include the effects of the remaining code, which `start` begins. */
  continueScript(start: () => void): void {
    const continues = this.#scriptContinues
    if (continues === undefined) return
    this.#scriptContinues = undefined
    if (this.#copy !== undefined) start()
    continues.resolve()
  }

  /** Drops the commit, because the run is about to get a state from elsewhere. */
  forget(): void {
    this.#saving?.cancel()
    this.#releaseOptimizer()
    this.#spare = this.#copy ?? this.#spare
    this.#copy = undefined
  }

  /** Undoes the local steps since the last commit, which no other rank shares. The arenas follow before `toHost` resolves. */
  rollBack(): void {
    if (this.step !== this.#run.progress.step) this.#restore()
  }

  /** Replaces whatever a failed engine has left in the arenas, so that they can be saved. */
  async restoreAfterFailure(): Promise<void> {
    await this.#downloading
    await this.#run.device.forgetFailure()
    this.#restore()
  }

  /** The script overwrites the previous commit's arena, so there is no commit left if it fails at that. */
  #holdOptimizer(copy: StateArenas, awaitsScript: boolean): void {
    const { arenas, device } = this.#run
    if (awaitsScript) this.#scriptContinues = Promise.withResolvers()
    const hold = async () => {
      if (awaitsScript) await this.#scriptContinues!.promise
      await device.onHost(['optimizer'], () => {
        if (this.#copy !== copy) return
        copy.optimizer = arenas.optimizer
        this.#releaseOptimizer = holdOptimizer(copy.optimizer)
      })
      await this.reading
      this.#downloading = undefined
    }
    this.#releaseOptimizer()
    this.#downloading = hold()
    // The training loop gets the error from `copying`.
    this.#downloading.catch(() => this.forget())
  }

  #restore(): void {
    const copy = this.#copy
    if (copy === undefined) return
    const { arenas, device } = this.#run
    const release = this.#releaseOptimizer
    this.finishCopy()
    this.#copy = undefined
    this.#releaseOptimizer = () => {}
    device.overwrite(() => {
      release()
      if (this.plan.holdsOptimizer) arenas.optimizer = copy.optimizer
      else resizeOptimizer(arenas, copy.optimizer.length)
      const restoring = copyState(arenas, copy, ['parameters', 'optimizer', 'state'])
      if (restoring.isDone) return undefined
      return restoring.done.then(() => {
        this.#spare = copy
      })
    })
    this.#run.progress = copy.progress
  }
}

function copyState(into: StateArenas, from: StateArenas, names: readonly (keyof StateArenas)[]): SlicedWork {
  const copies = names.map(name => copySlices(into[name], from[name]))
  function* all(): Slices {
    for (const copy of copies) yield* copy
  }
  return new SlicedWork(all())
}
