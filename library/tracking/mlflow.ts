import { readdirSync } from 'node:fs'
import { basename, join } from 'node:path'
import { withMaskedArguments } from '../../common/index.ts'
import { isFinal, type JobEvent, type JobState } from '../../node/service-types.ts'
import { isTemporary } from '../../system/disk/index.ts'
import { MlflowClient, MlflowRefusal } from './mlflow-client.ts'
import { ScalarCombiner } from './scalars.ts'

/** The limits of MLflow's `log-batch`. */
const BATCH_METRICS = 1000
const BATCH_PARAMETERS = 100
const PARAMETER_LENGTH = 6000
const SEND_INTERVAL_MS = 1000
const MAX_RETRY_DELAY_MS = 30_000
const MAX_BUFFERED_METRICS = 100_000
/** How long the metrics that remain at the end of the job may take. */
const DRAIN_TIMEOUT_MS = 30_000

export interface MlflowInit {
  /** The tracking server. */
  url: string
  /** The run folder and its `config.json`. */
  folder: string
  config: { job: string; spec: { name?: string }; [more: string]: unknown }
  warn?(message: string): void
  /** Ends all requests. */
  signal?: AbortSignal
  /** @default process.env */
  env?: NodeJS.ProcessEnv
}

interface Metric {
  key: string
  /** JSON has no numbers for NaN and the infinities, so MLflow takes them as strings. */
  value: number | string
  timestamp: number
  step: number
}

interface RunInfo {
  run_id: string
  artifact_uri: string
}

/**
 * Logs one job as one MLflow run. `record` only buffers, and requests run in the background, one at a time. After a failure the user gets
 * one warning, and the request is repeated at growing intervals for as long as events arrive. No method throws because of the server.
 *
 * While the server is down, the command keeps up to 100,000 values in memory.
 */
export class MlflowTracker {
  readonly #init: MlflowInit
  readonly #env: NodeJS.ProcessEnv
  readonly #client: MlflowClient
  readonly #combiner = new ScalarCombiner()
  readonly #started = Date.now()
  #buffer: Metric[] = []
  /** The number of values that were discarded because the buffer was full or the server rejected them. */
  #dropped = 0
  #run: RunInfo | undefined
  /** The settings that the server does not have yet. */
  readonly #settings: object[]
  #state: JobState | undefined
  #timer: NodeJS.Timeout | undefined
  #sending: Promise<void> | undefined
  #delayMs = 0
  #deadline = Number.POSITIVE_INFINITY
  #warned = false

  constructor(init: MlflowInit) {
    this.#init = init
    this.#settings = [withMaskedArguments(init.config.spec)]
    this.#env = init.env ?? process.env
    this.#client = new MlflowClient(init.url, this.#env, init.signal ?? new AbortController().signal)
  }

  /** Takes the job's next event, and returns at once. */
  record(event: JobEvent): void {
    if (event.type === 'state' && isFinal(event.state)) this.#state = event.state
    for (const { step, time, values } of this.#combiner.add(event)) {
      for (const [key, value] of values) {
        this.#buffer.push({ key, value: Number.isFinite(value) ? value : String(value), timestamp: Math.round(time), step })
      }
    }
    if (this.#buffer.length > MAX_BUFFERED_METRICS) this.#thin()
    // The timer does not keep the process alive and does not repeat itself, so a tracker that is abandoned needs no cleanup.
    this.#timer ??= setTimeout(() => {
      this.#sending = this.#sendInBackground()
    }, this.#delayMs).unref()
  }

  /** Sends the remaining metrics, the model and the job's final state. Call it once the run folder is complete. */
  async finish(): Promise<void> {
    clearTimeout(this.#timer)
    this.#deadline = Date.now() + DRAIN_TIMEOUT_MS
    await this.#sending
    const problems: string[] = []
    try {
      const { run_id, artifact_uri } = await this.#send()
      const status = this.#state === 'done' ? 'FINISHED' : this.#state === 'failed' ? 'FAILED' : 'KILLED'
      await this.#client.post('runs/update', { run_id, status, end_time: Date.now() })
      const { folder } = this.#init
      const model = this.#state === 'done' ? readdirSync(folder).filter(name => name.startsWith('model.') && !isTemporary(name)) : []
      for (const name of model) await this.#client.upload(artifact_uri, `model/${name}`, join(folder, name))
    } catch (error) {
      if (this.#run === undefined) return this.#warnOnce(error)
      problems.push(reasonOf(error))
    }
    const missing = this.#dropped + this.#buffer.length
    if (missing > 0) problems.push(`${missing} metric values are missing`)
    if (problems.length === 0 || this.#init.signal?.aborted) return
    this.#init.warn?.(`the run in MLflow at ${this.#client.url} is incomplete: ${problems.join('; ')}; the run folder has all results`)
  }

  async #sendInBackground(): Promise<void> {
    try {
      await this.#send()
      this.#delayMs = SEND_INTERVAL_MS
    } catch (error) {
      this.#warnOnce(error)
      this.#delayMs = Math.min(Math.max(2 * this.#delayMs, SEND_INTERVAL_MS), MAX_RETRY_DELAY_MS)
    }
    this.#timer = undefined
  }

  /** Logs settings that the configuration did not have yet. */
  addParameters(settings: object): void {
    this.#settings.push(settings)
  }

  /** Creates the run if necessary, and sends the buffered metrics. */
  async #send(): Promise<RunInfo> {
    this.#run ??= await this.#openRun()
    const { run_id } = this.#run
    for (; this.#settings.length > 0; this.#settings.shift()) {
      const params = parametersOf(this.#settings[0]!)
      while (params.length > 0) await this.#client.post('runs/log-batch', { run_id, params: params.splice(0, BATCH_PARAMETERS) })
    }
    while (this.#buffer.length > 0 && Date.now() < this.#deadline) {
      const metrics = this.#buffer.splice(0, BATCH_METRICS)
      try {
        await this.#client.post('runs/log-batch', { run_id, metrics })
      } catch (error) {
        // A batch that the server finds invalid would block all later ones.
        if (error instanceof MlflowRefusal && error.status === 400) this.#dropped += metrics.length
        else this.#buffer.unshift(...metrics)
        throw error
      }
      // Let values accumulate instead of sending a request for each of them.
      if (metrics.length < BATCH_METRICS && !Number.isFinite(this.#deadline)) break
    }
    return this.#run
  }

  async #openRun(): Promise<RunInfo> {
    const { folder, config } = this.#init
    const experiment_id = await this.#experiment()
    // An earlier attempt may have created the run although its answer was lost.
    const search = { experiment_ids: [experiment_id], filter: `tags.\`gradmesh.job\` = '${config.job}'`, max_results: 1 }
    const [found] = (await this.#client.post<{ runs?: { info: RunInfo }[] }>('runs/search', search)).runs ?? []
    if (found !== undefined) return found.info
    const tags = Object.entries({ job: config.job, version: config.version, resumed: config.resumed })
      .filter(([, value]) => typeof value === 'string')
      .map(([key, value]) => ({ key: `gradmesh.${key}`, value }))
    const run = { experiment_id, run_name: config.spec.name ?? `${basename(folder)} (${config.job})`, start_time: this.#started, tags }
    return (await this.#client.post<{ run: { info: RunInfo } }>('runs/create', run)).run.info
  }

  /** Returns the id of the experiment, which is created if it does not exist. */
  async #experiment(): Promise<string> {
    const { MLFLOW_EXPERIMENT_ID: id, MLFLOW_EXPERIMENT_NAME: named } = this.#env
    if (id && !named) return id
    const name = named || 'gradmesh'
    try {
      const found = await this.#client.get<{ experiment: { experiment_id: string } }>('experiments/get-by-name', { experiment_name: name })
      return found.experiment.experiment_id
    } catch (error) {
      if (!(error instanceof MlflowRefusal && error.errorCode === 'RESOURCE_DOES_NOT_EXIST')) throw error
      return (await this.#client.post<{ experiment_id: string }>('experiments/create', { name })).experiment_id
    }
  }

  /** Halves the buffer by discarding every other value of each metric, so that the curves keep their whole range. */
  #thin(): void {
    const skipNext = new Set<string>()
    const kept = this.#buffer.filter(({ key }) => {
      if (skipNext.delete(key)) return false
      skipNext.add(key)
      return true
    })
    this.#dropped += this.#buffer.length - kept.length
    this.#buffer = kept
  }

  #warnOnce(error: unknown): void {
    if (this.#warned || this.#init.signal?.aborted) return
    this.#warned = true
    this.#init.warn?.(`cannot log to MLflow at ${this.#client.url}: ${reasonOf(error)}; this does not affect training or the run folder`)
  }
}

/** fetch reports every network error as "fetch failed", with the reason in its cause. */
function reasonOf(error: unknown): string {
  const { name, message, cause } = error as Error & { cause?: NodeJS.ErrnoException }
  return name === 'TimeoutError' ? 'it did not answer in time' : cause?.message || cause?.code || message
}

/** Flattens the job's settings into parameters with names such as `optimizer.momentum`. */
function parametersOf(settings: object, prefix = ''): { key: string; value: string }[] {
  return Object.entries(settings).flatMap(([name, value]) => {
    const key = prefix + name.replace(/[^\w.-]/g, '_')
    if (value === undefined || value === null) return []
    if (typeof value === 'object' && !Array.isArray(value)) return parametersOf(value, `${key}.`)
    return [{ key, value: (Array.isArray(value) ? JSON.stringify(value) : String(value)).slice(0, PARAMETER_LENGTH) }]
  })
}
