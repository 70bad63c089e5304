import { stat } from 'node:fs/promises'
import { GradmeshError, NotFoundError, TooLargeError } from '../../../common/index.ts'
import { describeTranslation } from '../../checkpoint/earlier-scripts.ts'
import { isLoadedByName, readSavedRun, type SavedRun, statePaths } from '../../checkpoint/saved-run.ts'
import type { NodeClient } from '../network/node-client.ts'
import { type RestoreOptions, restoreCheckpoint } from '../run/checkpoints.ts'
import { restoreByName } from '../run/part-checkpoints.ts'
import type { TrainingRun } from '../run/run.ts'

/** Loads the state that a job starts or restarts from: a checkpoint if there is one, and otherwise the initial weights for the seed. */
export class InitialState {
  readonly #run: TrainingRun
  readonly #node: NodeClient
  /** The checkpoint that {@link load} restores. */
  saved: SavedRun | undefined
  /** The checkpoint of an earlier job that this one resumes. */
  readonly #resumed: SavedRun | undefined
  loading = false
  /** Whether {@link saved} is a checkpoint of this job, of which a part needs only its own file. */
  #isOwn = false
  /** Whether the arenas hold the state that the job starts from, because the trainer has checked its script with that. */
  isPreloaded = false
  /** The checkpoint that the run's best model is up to date with. It is empty for the start of the job. */
  #bestAsOf: string | undefined
  /** Until it resolves, the node's newest checkpoint may have an earlier best model than this trainer. */
  #offered: Promise<void> | undefined

  constructor(run: TrainingRun, node: NodeClient, saved?: SavedRun) {
    this.#run = run
    this.#node = node
    this.saved = this.#resumed = saved
  }

  /** Chooses one of the job's own checkpoints. The node fetches it if necessary. */
  async use(checkpoint: string): Promise<void> {
    this.saved = await readSavedRun(await this.#node.locate(checkpoint, this.#run.part?.index))
    this.#isOwn = true
    this.isPreloaded = false
  }

  /** @param signal - aborted when the arenas may already hold a state from another trainer, which must not be overwritten */
  async load(checkpoint?: string, signal?: AbortSignal): Promise<void> {
    const run = this.#run
    this.loading = true
    try {
      if (checkpoint !== undefined) await this.use(checkpoint)
      signal?.throwIfAborted()
      const { saved, isPreloaded } = this
      this.isPreloaded = false
      if (saved === undefined && isPreloaded) {
        run.initialised = true
        return
      }
      if (saved === undefined) return run.engine.script === undefined ? run.fromSeed() : await run.fromScript(run.engine.script)
      // The divergence limit derives from the first loss, which resuming on the same data must not raise.
      const sameData = saved.data === run.job.fingerprint.digest || (saved.data !== undefined && (await run.dataset.matches(saved.data)))
      if (sameData) run.initialLoss = saved.initialLoss ?? run.initialLoss
      run.scaler?.restore(saved.lossScale)
      const restore = (onlyStrategy: boolean) => this.#restore(saved, { signal, onlyStrategy }).catch(error => this.failJobIfInvalid(error))
      if (isPreloaded || run.engine.script?.sharedState === undefined) return await restore(isPreloaded)
      // A job that has returned to an earlier step writes a checkpoint of the same name again.
      const { mtimeMs } = await stat(saved.state)
      await run.receiveState({ key: `${saved.state} of ${mtimeMs}`, signal }, isThere => {
        // The arenas have been replaced by now.
        run.initialised = false
        return restore(isThere)
      })
    } finally {
      this.loading = false
    }
  }

  async #restore(saved: SavedRun, options: RestoreOptions): Promise<void> {
    const run = this.#run
    if (run.part === undefined && !isLoadedByName(saved)) {
      return await restoreCheckpoint(run, saved.state, saved.progress, saved.strategy.name === run.job.spec.strategy, options)
    }
    const warnings = await restoreByName(run, saved, this.#isOwn ? [saved.state] : statePaths(saved), options)
    if (saved.earlierFormat !== undefined && !options.onlyStrategy && (await this.#node.agree('translated', true)).isFirst)
      warnings.push(describeTranslation(saved.earlierFormat))
    const events = warnings.map(message => ({ type: 'log' as const, level: 'warn' as const, message, node: this.#node.peer }))
    if (events.length > 0) await this.#node.notify({ type: 'events', events })
  }

  /**
   * Brings the run's best model up to date with the newest checkpoint, which another trainer or an earlier job may have written.
   *
   * @param keepsNewer - whether to keep the state of a later checkpoint, whose other parts the node does not know yet
   */
  async refreshBest({ keepsNewer = false } = {}): Promise<void> {
    const { best, part } = this.#run
    if (best === undefined) return
    await this.#offered
    const formOf = ({ parts, parameters, data }: SavedRun) => ({ parts, parameters, hasUnknownData: data === undefined })
    for (const name of await this.#node.checkpoints()) {
      if (name === this.#bestAsOf || (keepsNewer && name < (this.#bestAsOf ?? ''))) return
      try {
        const saved = await readSavedRun(await this.#node.locate(name, part?.index))
        if (saved.stage?.number !== this.#run.job.script?.stage?.number) break
        await best.load([saved.state], formOf(saved))
        this.#bestAsOf = name
        return
      } catch (error) {
        // The only node that held this checkpoint has died, so the previous one is used.
        if (!(error instanceof NotFoundError)) throw error
      }
    }
    const resumed = this.#resumed
    // A Caffe snapshot has no best model.
    if (this.#bestAsOf === undefined && resumed?.state.endsWith('.safetensors')) await best.load(statePaths(resumed), formOf(resumed))
    this.#bestAsOf ??= ''
  }

  /** Records that this trainer has written a checkpoint, which {@link refreshBest} then need not read. */
  wrote(checkpoint: string, offered?: Promise<void>): void {
    this.#offered = offered
    this.#bestAsOf = checkpoint
  }

  /**
   * Rethrows an error. An invalid starting checkpoint would fail on every trainer, so it first fails the whole job instead of retrying.
   * Running out of memory is local and may be temporary, so it does not fail the job.
   */
  failJobIfInvalid(error: unknown): never {
    if (error instanceof GradmeshError && error.exitCode === 2 && !(error instanceof TooLargeError)) this.#node.fail(error, 'nothing')
    throw error
  }
}
