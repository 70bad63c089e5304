import { createHash } from 'node:crypto'
import { existsSync, mkdirSync, readFileSync, rmSync } from 'node:fs'
import { join, relative } from 'node:path'
import { checkFormatVersion, UnreachableError } from '../../common/index.ts'
import { RUN_FOLDERS } from '../../files/index.ts'
import { isFinal, type JobSpec, type NodeService } from '../../node/service-types.ts'
import { causeOf, foundSettings, isDivergence, loopOf } from '../../training/spec/index.ts'
import { RunFolder, writeRunFile } from '../run-folder.ts'
import { collectPlain } from './plain-trials.ts'

const FORMAT_VERSION = 1
const RESULT = 'trial.json'

/** How one job of a trial ended. */
export interface TrialResult {
  state: 'done' | 'diverged' | 'failed'
  /** It is absent if the job was refused. */
  job?: string
  /** The metrics of the exported model on the test split. For a script, `loss` is its last training loss. */
  loss?: number
  accuracy?: number
  /** For a script: the last of each value that it has logged, and which of them it has passed to `job.score`. */
  logged?: Record<string, number>
  reported?: { name: string; higherIsBetter: boolean }
  /** For a script that has run as plain Python would: the names of its logs, of which the last one has the end of its output. */
  printed?: string[]
  /** The paths of the model and of the last checkpoint, relative to the run folder. */
  model?: string
  checkpoint?: string
  /** Why the job diverged or failed. */
  message?: string
}

/** Returns a hash of JSON values that does not depend on the order of their keys. */
export function hashOf(...values: unknown[]): string {
  const sorted = (_: string, value: unknown) =>
    typeof value === 'object' && value !== null && !Array.isArray(value)
      ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)))
      : value
  return createHash('sha256').update(JSON.stringify(values, sorted)).digest('hex').slice(0, 12)
}

/**
 * Keeps a run folder for each job of a sweep, because nodes forget old jobs and the next round needs the checkpoint. `trial.json` is written
 * last and marks the folder as complete. A job that failed gets none, so it is tried again when the sweep is repeated.
 */
export class TrialStore {
  readonly #path: string

  constructor(out: string) {
    this.#path = join(out, 'trials')
  }

  folderOf(key: string): string {
    return join(this.#path, key)
  }

  /** Returns undefined if the result is missing or damaged. @throws MalformedError if a newer release stored it */
  read(key: string): TrialResult | undefined {
    const path = join(this.folderOf(key), RESULT)
    let stored: TrialResult & { formatVersion?: unknown }
    try {
      stored = { ...JSON.parse(readFileSync(path, 'utf8')) }
    } catch {
      // The job is run again.
      return undefined
    }
    const { formatVersion, ...result } = stored
    checkFormatVersion(path, formatVersion, FORMAT_VERSION)
    return result.state === 'diverged' ||
      (result.state === 'done' && (typeof result.loss === 'number' || (result.logged ?? result.printed) !== undefined))
      ? result
      : undefined
  }

  /** Returns the path of the checkpoint with which a job ended, unless it has been deleted. */
  checkpointOf(key: string): string | undefined {
    const { checkpoint } = this.read(key) ?? {}
    const path = checkpoint && join(this.folderOf(key), checkpoint)
    return path && existsSync(path) ? path : undefined
  }

  /**
   * Follows a job to its end, and stores its metrics, its last checkpoint, its model and its result. If the trial was already complete in
   * the round with the key `previous`, the job trains no step, and that round's values still hold.
   */
  async collect(
    key: string,
    { service, job, spec, date, previous }: { service: NodeService; job: string; spec: JobSpec; date: Date; previous?: string },
    options: { signal: AbortSignal; warn(message: string): void }
  ): Promise<TrialResult> {
    const { signal, warn } = options
    const path = this.folderOf(key)
    // The node replays all events, so whatever an interrupted attempt left is of no use.
    rmSync(path, { recursive: true, force: true })
    const folder = RunFolder.create(path)
    const logged = new Map<string, number>()
    try {
      const { spec: submitted, revision } = await service.job(job, { signal })
      folder.begin({ job, spec, settings: foundSettings(submitted), revision }, date, spec.resume)
      for await (const event of service.follow(job, { signal })) {
        folder.append(event)
        if (event.type === 'values') for (const [name, value] of Object.entries(event.values)) logged.set(name, value)
        if (event.type === 'paused' || (event.type === 'log' && event.level === 'error')) warn(`job ${job}: ${event.message}`)
      }
      signal.throwIfAborted()
      const { state, message = `the job was ${state}`, loss, accuracy, score, step, resumes } = await service.job(job, { signal })
      if (!isFinal(state)) throw new UnreachableError(`the node stopped reporting job ${job} before it ended`)
      if (state !== 'done' && !isDivergence(message)) return { state: 'failed', job, message: causeOf(message) }
      let result: TrialResult = { state: 'diverged', job, message: causeOf(message) }
      if (state === 'done') {
        await folder.finish(service, job, true, options)
        const [model, checkpoint] = [folder.model, folder.checkpoint].map(file => file && relative(path, file))
        const before = previous !== undefined && step === resumes?.step ? this.read(previous) : undefined
        result = { ...before, state: 'done', job, loss: loss ?? before?.loss, accuracy, model, checkpoint }
        if (loopOf(spec).scoresModel) result.logged = { ...before?.logged, ...Object.fromEntries(logged) }
        if (score !== undefined) result.reported = { name: score.name, higherIsBetter: score.higherIsBetter }
      }
      return this.#complete(key, result)
    } finally {
      folder.close()
    }
  }

  /** Like {@link collect}, for a script that runs as plain Python would. */
  async collectPlain(key: string, service: NodeService, job: string, options: Parameters<typeof collectPlain>[3]): Promise<TrialResult> {
    const path = this.folderOf(key)
    rmSync(path, { recursive: true, force: true })
    // This folder marks a run's, which does not travel with the later trials if it is in their project.
    mkdirSync(join(path, RUN_FOLDERS.project), { recursive: true })
    const result = await collectPlain(service, job, path, options)
    return result.state === 'failed' ? result : this.#complete(key, result)
  }

  #complete(key: string, result: TrialResult): TrialResult {
    writeRunFile(join(this.folderOf(key), RESULT), [`${JSON.stringify({ formatVersion: FORMAT_VERSION, ...result })}\n`])
    return result
  }
}
