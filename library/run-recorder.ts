import pLimit from 'p-limit'
import { GradmeshError, UnreachableError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import { ScriptResults } from '../files/index.ts'
import type { EmbeddedNode, JobEvent } from '../node/service-types.ts'
import { freeBytesOf, isDiskFull } from '../system/disk/index.ts'
import { loopOf } from '../training/spec/index.ts'
import { describeForecast } from './checkpoints/forecast.ts'
import type { JobSource } from './follow.ts'
import { type RunFolder, readConfig, type SyncOptions } from './run-folder.ts'
import { MlflowTracker } from './tracking/mlflow.ts'

interface RecorderOptions extends SyncOptions {
  mlflow?: string
  /** Whether the folder is deleted once the job has ended. */
  isDiscarded?: boolean
}

/** Writes a job into its run folder. Checkpoints are downloaded as they appear, so that they outlive the node that wrote them. */
export class RunRecorder {
  readonly #folder: RunFolder
  readonly #source: JobSource
  readonly #job: string
  readonly #options: SyncOptions
  readonly #downloads = pLimit(1)
  readonly #mlflow: MlflowTracker | undefined
  #metricsMissing = false
  #hasSettings = false
  #hasForecast = false
  #isSyncQueued = false

  constructor(folder: RunFolder, source: JobSource, job: string, { mlflow: url, ...options }: RecorderOptions) {
    this.#folder = folder
    this.#source = source
    this.#job = job
    const results = new ScriptResults(source, job, folder.path, options)
    results.follow()
    this.#options = { ...options, results }
    if (url !== undefined) this.#mlflow = new MlflowTracker({ url, folder: folder.path, config: readConfig(folder.path), ...options })
  }

  /** Records the job's next event. A failure to write is only a warning, because a full disk must not stop training. */
  record(event: JobEvent): void {
    const { warn, signal } = this.#options
    this.#mlflow?.record(event)
    try {
      this.#folder.append(event)
    } catch (error) {
      if (!this.#metricsMissing) warn?.(`metrics are missing from now on: ${(error as Error).message}`)
      this.#metricsMissing = true
    }
    if (event.type === 'generation' && !this.#hasSettings) {
      this.#hasSettings = true
      this.#downloads(() => this.#addScriptLoops()).catch(error => {
        if (!signal?.aborted) warn?.(`config.json lacks the script's epochs: ${(error as Error).message}`)
      })
    }
    // A trainer on a full disk warns instead of writing its checkpoint, and the run folder may be able to make room for it.
    const mayNeedRoom = this.#hasForecast && event.type === 'log' && event.level === 'warn' && event.printed === undefined
    if (this.#isSyncQueued || (event.type !== 'checkpoint' && !mayNeedRoom)) return
    this.#isSyncQueued = true
    this.#downloads(() => this.#sync()).catch(error => {
      // The loss of the node is reported by whoever follows the job, and the next download gets these files through another node.
      if (signal?.aborted || error instanceof UnreachableError) return
      warn?.(`the job's files could not be fetched now: ${(error as Error).message}`)
    })
  }

  async #sync(): Promise<void> {
    this.#isSyncQueued = false
    const { service } = this.#source
    await this.#folder.sync(service, this.#job, this.#options)
    const first = this.#hasForecast ? undefined : (await this.#folder.checkpointsOf(this.#job).list()).at(-1)
    if (first === undefined) return
    this.#hasForecast = true
    const { spec, epochSize, state } = await service.job(this.#job, this.#options)
    const forecast = describeForecast({ spec, epochSize, first, freeBytes: await freeBytesOf(this.#folder.path) })
    const { warn, note = warn } = this.#options
    if (forecast !== undefined && state === 'running') note?.(forecast)
  }

  /** A script that had to wait for its devices was checked after its folder was written. */
  async #addScriptLoops(): Promise<void> {
    const config = readConfig(this.#folder.path)
    if (!loopOf(config.spec).plansEpochs || config.spec.epochs !== undefined) return
    const { epochs, globalBatch } = (await this.#source.service.job(this.#job, this.#options)).spec
    this.#folder.writeConfig({ ...config, spec: { ...config.spec, epochs, globalBatch } })
    this.#mlflow?.addParameters({ epochs, globalBatch })
  }

  /**
   * Downloads the remaining files once the job has ended.
   *
   * @param done - whether the job succeeded and therefore has a model
   * @param embedded - the job's node, if it is about to be closed
   */
  async finish(done: boolean, embedded?: Pick<EmbeddedNode, 'keepFiles'>): Promise<void> {
    try {
      await this.#downloads(() => this.#folder.finish(this.#source.service, this.#job, done, this.#options))
    } catch (cause) {
      // The node stores a file before it passes it on, and its error arrives here without the system's code.
      const isNodeFull = /^(ENOSPC|EDQUOT):/.test((cause as Error).message)
      if (embedded === undefined && (isDiskFull(cause) || isNodeFull)) {
        const advice = `the nodes keep its results, so make room and run: mesh fetch ${this.#job} --out ${quote(this.#folder.path)}`
        throw new GradmeshError(`job ${this.#job} ${done ? 'is done' : 'has ended'}, but this machine's disk is full; ${advice}`, { cause })
      }
      if (embedded === undefined || this.#options.signal?.aborted) throw cause
      // The embedded node deletes its folder when it closes. Keep the job's files, so that a full disk does not cost hours of training.
      const kept = embedded.keepFiles(this.#job)
      const reason = (cause as Error).message
      throw new GradmeshError(`cannot save the job's files to ${this.#folder.path}: ${reason}; they are kept in ${kept}`, { cause })
    } finally {
      await this.#mlflow?.finish()
    }
  }

  /** Leaves the script's files to the submitting node, if the job was not followed to its end. */
  async close(): Promise<void> {
    await this.#options.results?.close()
  }
}
