import {
  closeSync,
  existsSync,
  fstatSync,
  openSync,
  readdirSync,
  readFileSync,
  readSync,
  rmdirSync,
  rmSync,
  statSync,
  writeFileSync
} from 'node:fs'
import { chmod, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { StringDecoder } from 'node:string_decoder'
import { checkFormatVersion, InvalidParametersError, MalformedError, NotFoundError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import { copyFromNode, type Destination, type ProjectFiles, ScriptResults, snapshotAmong } from '../files/index.ts'
import { OUTSIDE_FILES, RUN_GITIGNORE } from '../files/projects/index.ts'
import { withoutSecrets } from '../files/projects/options.ts'
import { snapshotOf } from '../jobs/records.ts'
import { version } from '../jobs/version.ts'
import { makeFolder } from '../mesh/state/index.ts'
import type { CallOptions, JobEvent, JobFile, JobStatus, NodeService } from '../node/service-types.ts'
import {
  copyDurably,
  createAtomically,
  flush,
  linkIfAlike,
  writeAtomically,
  writeAtomicallySync,
  writeWithHoles
} from '../system/disk/index.ts'
import { type EffectiveSettings, effectiveSettings, type FoundSettings, jobOptions } from '../training/spec/index.ts'
import { followBranch } from './checkpoints/branch.ts'
import { jobOf, newestCheckpoint } from './checkpoints/newest.ts'
import { CheckpointRetention } from './checkpoints/retention.ts'
import { PRINTED_FOLDER, saveScriptOutput } from './script-output.ts'
import { TensorBoardWriter } from './tracking/tensorboard.ts'

/** The version of the folder's layout and of `config.json`, whose `version` field names the release instead. */
const FORMAT_VERSION = 1
const CONFIG = 'config.json'
const METRICS = 'metrics.jsonl'
const CHECKPOINTS = 'checkpoints'
const MANIFEST = 'manifest.json'
const DESCRIPTION = 'model.description.json'
/** Matches the main file of the trained model. Its extension depends on the engine. */
const MODEL = /^model\.\w+$/
/** Matches the files with the weights of a Hugging Face model. */
const PRETRAINED_WEIGHTS = /^pretrained\/(.*\/)?model(-\d+-of-\d+)?\.safetensors(\.index\.json)?$/
/** The metrics are read in chunks, because those of a long run exceed the maximum length of a string. */
const READ_CHUNK_BYTES = 2 ** 20

/** The contents of `config.json`. */
export interface RunConfig {
  job: string
  spec: EffectiveSettings
  [more: string]: unknown
}

/** What `config.json` has as `ended`. A job's events do not tell its times, nor which trainer's step is that of its result. */
export type RunEnd = Pick<JobStatus, 'submitted' | 'finished' | 'runSeconds' | 'deviceSeconds' | 'step' | 'epoch' | 'samples'>

function endOf({ submitted, finished, runSeconds, deviceSeconds, step, epoch, samples }: JobStatus): RunEnd {
  return { submitted, finished, runSeconds, deviceSeconds, step, epoch, samples }
}

export interface SyncOptions extends CallOptions {
  /** Is told of checkpoints that are skipped because no live node has all of their files, or deleted because the disk is nearly full. */
  warn?(message: string): void
  /** The project into which {@link RunFolder.finish} copies what a script has written there. */
  destination?: Destination | undefined
  /** Is told which files of that project the results have replaced. @default warn */
  note?(message: string): void
  /** Is given a line that says how far the delivery of many files is, and then undefined. */
  onDelivery?(line: string | undefined): void
  /** It is set if the script's files have been delivered during the job. */
  results?: ScriptResults
}

/**
 * Stores the results of a run: `config.json`, `metrics.jsonl`, `tensorboard/`, `checkpoints/` and `model.onnx`. The metrics grow line by
 * line, and all other files are written atomically. A checkpoint is complete once its manifest exists.
 */
export class RunFolder {
  /** An absolute path. */
  readonly path: string
  /** What a script has written in its project. It is known once the run has finished. */
  projectFiles: ProjectFiles = { written: [], delivered: [] }
  readonly #metrics: number
  readonly #tensorboard: TensorBoardWriter
  #isScript = false
  #skipsModel = false
  /** Whether the metrics may end in the middle of a line. */
  #cut = false
  /** The content id of each downloaded file, by name. */
  readonly #fetched = new Map<string, string>()
  /** The skipped checkpoint folders and the lost files that the user has been warned about. */
  readonly #missing = new Set<string>()
  #retention: CheckpointRetention | undefined

  /** The topmost folder that was created for this run. */
  readonly #made: string | undefined

  private constructor(path: string, metrics: number, made?: string) {
    this.path = path
    this.#made = made
    this.#metrics = metrics
    this.#tensorboard = new TensorBoardWriter(path)
  }

  /**
   * Opens the folder for a new run, creating it if necessary.
   *
   * @param of.job - the folder may already belong to this job
   * @throws InvalidParametersError if the folder cannot be written or holds another run
   */
  static create(path: string, of: { job?: string } = {}): RunFolder {
    const folder = RunFolder.#claim(path)
    if (folder !== undefined) return folder
    if (!existsSync(join(path, CONFIG))) {
      throw new InvalidParametersError(
        `${path} belongs to a run that is starting, or that was killed before it started; give another --out, or delete it`
      )
    }
    if (of.job === undefined || readConfig(path).job !== of.job) {
      throw new InvalidParametersError(`${path} holds another run; give an empty --out, or continue that run with --resume ${quote(path)}`)
    }
    forgetMetrics(path, of.job)
    return RunFolder.resume(path)
  }

  /** Like {@link create}, but uses the first of `path`, `path-2`, `path-3` … that no run has taken. */
  static createNext(path: string): RunFolder {
    for (let n = 1; ; n++) {
      const folder = RunFolder.#claim(n === 1 ? path : `${path}-${n}`)
      if (folder !== undefined) return folder
    }
  }

  /** Opens the folder of an earlier run to continue it. @throws InvalidParametersError if it cannot be written */
  static resume(path: string): RunFolder {
    return new RunFolder(path, openMetrics(path, 'a'))
  }

  /** Claims a folder by creating its metrics file exclusively, so only one of several concurrent runs wins. @returns undefined if taken */
  static #claim(path: string): RunFolder | undefined {
    const made = wrap(path, () => makeFolder(path))
    if (existsSync(join(path, CONFIG))) return undefined
    try {
      return new RunFolder(path, openMetrics(path, 'ax'), made)
    } catch (error) {
      if (((error as Error).cause as NodeJS.ErrnoException | undefined)?.code === 'EEXIST') return undefined
      throw error
    }
  }

  /** Records that `job` now writes to the folder. @param resumed - the checkpoint that the job starts from */
  begin(
    { job, spec: asked, settings, revision }: Pick<JobStatus, 'job' | 'spec' | 'revision'> & { settings?: FoundSettings },
    started: Date,
    resumed?: string
  ): void {
    const spec: EffectiveSettings = { ...asked, ...settings }
    if (spec.scriptArgs !== undefined) {
      // The epochs are unknown while the job waits for its devices.
      if (settings?.epochs === undefined) delete spec.epochs
      if (!settings?.ownSeed) spec.seed ??= jobOptions.seed.default
    }
    this.writeConfig({ job, spec, revision, version, node: process.version, started: started.toISOString(), resumed: resumed ?? null })
  }

  writeConfig(config: RunConfig): void {
    this.#isScript = config.spec.scriptArgs !== undefined
    this.#skipsModel = config.spec.skipModel === true
    const stored = { formatVersion: FORMAT_VERSION, ...config, spec: withoutSecrets(effectiveSettings(config.spec)) }
    // A folder that has other files is the user's too.
    const isNew = readdirSync(this.path).every(name => name === METRICS)
    writeRunFile(join(this.path, CONFIG), [`${JSON.stringify(stored, null, 2)}\n`])
    if (isNew) writeRunFile(join(this.path, '.gitignore'), [RUN_GITIGNORE])
  }

  /** Appends an event to the metrics, unless it is a log message. @throws InvalidParametersError if the file cannot be written */
  append(event: JobEvent): void {
    if (event.type === 'log') return
    const line = `${this.#cut ? '\n' : ''}${JSON.stringify(event)}\n`
    this.#cut = true
    wrap(this.path, () => writeFileSync(this.#metrics, line))
    this.#cut = false
    wrap(this.path, () => this.#tensorboard.record(event))
  }

  /** The checkpoints that `job` has in this folder. */
  checkpointsOf(job: string): CheckpointRetention {
    if (this.#retention?.job !== job) this.#retention = new CheckpointRetention(this.path, job)
    return this.#retention
  }

  /**
   * Downloads the job's new files, and deletes the checkpoints that they supersede. An incomplete checkpoint does not block the others.
   *
   * @returns the job's files that the folder has
   */
  async sync(service: NodeService, job: string, options: SyncOptions = {}): Promise<JobFile[]> {
    const files = await service.files(job, options)
    const discarded = await followBranch(this.path, job, files, async () => (await service.job(job, options)).forks ?? [])
    for (const name of this.#fetched.keys()) if (discarded.some(folder => name.startsWith(folder))) this.#fetched.delete(name)
    // The manifest and the model mark their folder as complete, so they are downloaded last.
    const key = ({ name }: JobFile) => [dirname(name), Number(basename(name) === MANIFEST || MODEL.test(name)), name].join(' ')
    const left = new Set(this.#editedCheckpoints(job, files, options))
    let saved: AttributesOf | undefined
    const checkpoints = this.checkpointsOf(job)
    await checkpoints.apply(options.warn)
    for (const file of files.toSorted((a, b) => (key(a) < key(b) ? -1 : 1))) {
      const folder = dirname(file.name)
      if (snapshotOf(file.name) !== undefined || file.isEdited) continue
      if (left.has(folder) || this.#fetched.get(file.name) === file.cid) continue
      // The checkpoint that the job started from would be a second copy, or older than one that the folder has.
      if (folder === 'resume' && this.checkpoint !== undefined) continue
      try {
        if (file.name.startsWith('output/')) saved ??= await savedAttributes(service, job, files, options)
        await this.#fetch(service, job, file, options, saved?.(file.name))
      } catch (error) {
        // Nodes may have removed an old checkpoint since they listed it.
        if (options.signal?.aborted) throw error
        const listed = (await service.files(job, options)).some(({ name }) => name === file.name)
        if (listed && !(error instanceof NotFoundError)) throw error
        left.add(folder)
        // `finish` reports a missing model.
        if (!listed || folder === '.' || this.#missing.has(folder)) continue
        this.#missing.add(folder)
        options.warn?.(`${folder} of job ${job} is left out: no live node holds all of it`)
        continue
      }
      this.#fetched.set(file.name, file.cid)
      checkpoints.changed(file.name)
      if (dirname(folder) === CHECKPOINTS) await checkpoints.apply(options.warn)
    }
    return files.filter(({ name }) => this.#fetched.has(name) && existsSync(join(this.path, name)))
  }

  /** Returns the folders of the checkpoints that an edit has cost the nodes. It warns once of those, and of a model that was part of one. */
  #editedCheckpoints(job: string, files: JobFile[], { warn }: SyncOptions): string[] {
    const edited = files.flatMap(({ name, isEdited }) => (isEdited && snapshotOf(name) === undefined ? name : []))
    const lost = [...new Set(edited.map(name => (name.startsWith(`${CHECKPOINTS}/`) ? dirname(name) : name)))]
    if (lost.some(name => !this.#missing.has(name))) {
      const model = lost.some(name => MODEL.test(name)) ? '; a run folder that has the model keeps it' : ''
      warn?.(
        `the nodes have lost ${lost.join(' and ')} of job ${job}, because the checkpoint has been edited in place through a hard link${model}`
      )
    }
    for (const name of lost) this.#missing.add(name)
    return lost.filter(name => name.startsWith(`${CHECKPOINTS}/`))
  }

  /**
   * Fetches the remaining files of a job that has ended. The user's own files come first.
   *
   * @param done - whether the job succeeded and therefore has a model
   * @returns all downloaded files
   * @throws NotFoundError if no live node has the model
   */
  async finish(service: NodeService, job: string, done: boolean, options: SyncOptions = {}): Promise<JobFile[]> {
    const status = await service.job(job, options)
    const { score } = status
    const results = options.results ?? new ScriptResults({ service }, job, this.path, options)
    let files: JobFile[]
    try {
      // `#fetchScriptFiles` throws the same error, once the model and the checkpoints are safe.
      await results.deliver().catch(() => {})
      if (this.#isScript) await saveScriptOutput(service, job, join(this.path, PRINTED_FOLDER), options)
      const ending = { ...(this.#isScript && score && { score }), ...(status.finished !== undefined && { ended: endOf(status) }) }
      if (Object.keys(ending).length > 0 && existsSync(join(this.path, CONFIG))) this.writeConfig({ ...readConfig(this.path), ...ending })
      files = await this.sync(service, job, options)
      const isModelLost = [...this.#missing].some(name => MODEL.test(name))
      if (done && !isModelLost) await this.#completeModel(job)
      await this.#fetchScriptFiles(results)
      if (isModelLost && !existsSync(join(this.path, 'model.safetensors')))
        throw new NotFoundError(`the model of job ${job} is lost; its other files are in ${this.path}`)
    } finally {
      await results.close()
    }
    if (done && this.#skipsModel) this.#warnOfSkippedModel(options)
    return files
  }

  /** A job without a model offers its description together with the script's other results. */
  #isResult(name: string): boolean {
    return this.#skipsModel ? name === DESCRIPTION : MODEL.test(name)
  }

  /** @throws NotFoundError if the model has not been downloaded */
  async #completeModel(job: string): Promise<void> {
    if (![...this.#fetched.keys()].some(name => this.#isResult(name))) {
      throw new NotFoundError(
        `job ${job} is done, but no live node has its ${this.#skipsModel ? 'result' : 'model'}: fetch it when the node that wrote it is back; ` +
          'a job from a backup has files only if it was pinned and the backup was made with --results'
      )
    }
    this.#removeEarlierWeights()
    await this.#describeModel()
  }

  /** Downloads the checkpoints that the folder's job has written since it was last followed. */
  static async catchUp(path: string, service: NodeService, job: string, options: SyncOptions = {}): Promise<void> {
    const files = await service.files(job, options)
    const manifests = files.map(file => file.name).filter(name => name.startsWith(`${CHECKPOINTS}/`) && basename(name) === MANIFEST)
    const newest = manifests.sort().at(-1)
    if (newest === undefined) return
    const discarded = await followBranch(path, job, files, async () => (await service.job(job, options)).forks ?? [])
    // The folder may have higher steps, from a history that the job has abandoned.
    if (discarded.length === 0 && existsSync(join(path, newest))) return
    const folder = RunFolder.resume(path)
    try {
      await folder.sync(service, job, options)
      await folder.#fetchScriptFiles(options.results ?? new ScriptResults({ service }, job, path, options))
    } finally {
      folder.close()
    }
  }

  /** The path of the checkpoint that `--resume` would use, if there is one. */
  get checkpoint(): string | undefined {
    return newestCheckpoint(this.path)
  }

  /** The path of the trained model, once it has been downloaded. */
  get model(): string | undefined {
    const name = [...this.#fetched.keys()].find(name => MODEL.test(name))
    return name && join(this.path, name)
  }

  close(): void {
    closeSync(this.#metrics)
    this.#tensorboard.close()
  }

  /** Closes the folder and, if the run never started, removes what was created for it. */
  abandon(): void {
    this.close()
    const metrics = join(this.path, METRICS)
    if (existsSync(join(this.path, CONFIG)) || statSync(metrics).size > 0) return
    rmSync(metrics)
    if (this.#made === undefined) return
    for (let at = this.path; readdirSync(at).length === 0; at = dirname(at)) {
      rmdirSync(at)
      if (at === this.#made) return
    }
  }

  async #fetchScriptFiles(results: ScriptResults): Promise<void> {
    this.projectFiles = await results.fetch({ replaces: true, isNewer: name => this.#fetched.has(name) })
  }

  #warnOfSkippedModel({ warn }: SyncOptions): void {
    const has = (name: string) => existsSync(join(this.path, name))
    const advice = `to write the model, run: mesh train --resume ${quote(this.path)} --no-skip-model`
    const flag = readConfig(this.path).spec.ownResults ? '--own-results' : '--skip-model'
    if (has('model.safetensors')) warn?.(`${flag} has left the model of an earlier job in the run's folder; ${advice}`)
    else if (this.projectFiles.written.length === 0 && !has('output') && !has(OUTSIDE_FILES))
      warn?.(`the script has saved no file in its project, and ${flag} has left out the run's model; ${advice}`)
  }

  /** A resumed run replaces its result. The earlier job may have stored the weights in other files, which a loader could then prefer. */
  #removeEarlierWeights(): void {
    const own = [...this.#fetched.keys()].filter(name => PRETRAINED_WEIGHTS.test(name))
    for (const folder of new Set(own.map(name => dirname(name)))) {
      const present = readdirSync(join(this.path, folder)).map(name => `${folder}/${name}`)
      for (const name of present) if (PRETRAINED_WEIGHTS.test(name) && !own.includes(name)) rmSync(join(this.path, name))
    }
  }

  /** Writes the model's description next to it, and its main parts into `config.json`. */
  async #describeModel(): Promise<void> {
    const { describeDownload } = await import('./run-description.ts')
    const described = await describeDownload(this.path, [...this.#fetched.keys()])
    if (described === undefined) return
    writeRunFile(described.path, [described.text])
    if (existsSync(join(this.path, CONFIG))) this.writeConfig({ ...readConfig(this.path), ...described.config })
  }

  async #fetch(service: NodeService, job: string, file: JobFile, options: CallOptions, { mode, isSparse }: Attributes = {}): Promise<void> {
    const path = join(this.path, ...safeParts(file.name))
    wrap(this.path, () => makeFolder(dirname(path)))
    const copy = async (source: string, temporary: string, mayLink: boolean) => {
      // The node may have another umask than the user.
      const usualMode = fstatSync(this.#metrics).mode
      // The node has flushed its file already.
      if (mayLink && (await linkIfAlike(source, temporary, usualMode))) return
      await copyDurably(source, temporary)
      // Some file systems have no modes.
      await chmod(temporary, usualMode).catch(() => {})
    }
    const isPlain = mode === undefined && !isSparse
    if (isPlain && (await copyFromNode(service, job, file, path, { ...options, copy }))) return await flush(dirname(path))
    async function* chunks(): AsyncGenerator<Uint8Array> {
      let size = 0
      for await (const chunk of service.file(job, file.name, options)) {
        size += chunk.byteLength
        if (size > file.bytes) break
        yield chunk
      }
      if (size !== file.bytes)
        throw new MalformedError(`${file.name} of job ${job} should have ${file.bytes} bytes, but ${size} were received`)
    }
    if (isPlain) return await writeAtomically(path, chunks(), { mode: 0o644, flush: 'entry' })
    await createAtomically(path, async temporary => {
      await (isSparse ? writeWithHoles : writeFile)(temporary, chunks(), { mode: mode === undefined ? 0o644 : 0o600 })
      await flush(temporary)
      if (mode !== undefined) await chmod(temporary, mode & 0o777).catch(() => {})
    })
    await flush(dirname(path))
  }
}

type Attributes = { mode?: number | undefined; isSparse?: boolean | undefined }
type AttributesOf = (name: string) => Attributes | undefined

/** Only the job's snapshot has the modes and holes of `job.output_dir`. If no live node holds it, those files count as private. */
async function savedAttributes(service: NodeService, job: string, files: JobFile[], { signal }: CallOptions): Promise<AttributesOf> {
  try {
    const snapshot = await snapshotAmong(files, (name, offset) => service.file(job, name, { signal, offset, purpose: 'temporary' }))
    return name => snapshot.files.get(name)?.entry
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error
    return name => (name.startsWith('output/') ? { mode: 0o600 } : undefined)
  }
}

/** @param flags - `ax` fails if the file exists */
function openMetrics(path: string, flags: 'a' | 'ax'): number {
  return wrap(path, () => openSync(join(path, METRICS), flags, 0o644))
}

/** Removes the metrics of `job`, which are about to be replayed. Those of earlier jobs of the same run are kept. */
function forgetMetrics(path: string, job: string): void {
  const metrics = join(path, METRICS)
  if (!existsSync(metrics)) return
  const others = function* () {
    for (const lines of linesOf(metrics)) {
      const kept = lines.filter(line => line !== '' && jobOf(line) !== job)
      yield kept.map(line => `${line}\n`).join('')
    }
  }
  writeRunFile(metrics, others())
}

/** Yields the lines of a file in batches. */
function* linesOf(path: string): Generator<string[]> {
  const file = openSync(path, 'r')
  try {
    const piece = Buffer.alloc(READ_CHUNK_BYTES)
    const decoder = new StringDecoder('utf8')
    let rest = ''
    for (let size = readSync(file, piece); size > 0; size = readSync(file, piece)) {
      const lines = (rest + decoder.write(piece.subarray(0, size))).split('\n')
      rest = lines.pop() as string
      yield lines
    }
    yield [rest]
  } finally {
    closeSync(file)
  }
}

/** @throws InvalidParametersError when the folder holds no run, MalformedError when a newer release wrote it */
export function readConfig(path: string): RunConfig {
  let config: unknown
  try {
    config = JSON.parse(readFileSync(join(path, CONFIG), 'utf8'))
  } catch (error) {
    throw new InvalidParametersError(`${path} is not a run folder: ${join(path, CONFIG)} cannot be read (${(error as Error).message})`)
  }
  const { job, spec, formatVersion } = (config ?? {}) as Partial<RunConfig>
  checkFormatVersion(join(path, CONFIG), formatVersion, FORMAT_VERSION)
  if (typeof job !== 'string' || typeof spec !== 'object' || spec === null) {
    throw new InvalidParametersError(`${join(path, CONFIG)} is not the configuration of a run`)
  }
  return config as RunConfig
}

/** The run folder that `path` names, either directly or as one of its checkpoints. */
export function runOf(path: string): string {
  return basename(dirname(path)) === CHECKPOINTS && existsSync(join(path, MANIFEST)) ? dirname(dirname(path)) : path
}

/**
 * Returns the configuration and the checkpoint that a run resumes from.
 *
 * @param path - a run folder, which stands for its newest checkpoint, or one of its checkpoints
 * @throws InvalidParametersError when `path` is neither, or holds no complete checkpoint
 */
export function earlierRun(path: string): { config: RunConfig; checkpoint: string } {
  const config = readConfig(runOf(path))
  const checkpoint = runOf(path) === path ? newestCheckpoint(path) : path
  if (checkpoint !== undefined) return { config, checkpoint }
  throw new InvalidParametersError(
    `${path} holds no complete checkpoint to resume from; start a new run in another folder, without --resume`
  )
}

/** Writes a file atomically and durably. @param content - the file's text, in parts */
export function writeRunFile(path: string, content: Iterable<string>): void {
  wrap(dirname(path), () => writeAtomicallySync(path, content, { mode: 0o644, flush: 'entry' }))
}

/** Splits a file name that another node sent. The name must not escape the folder or replace the files that this command writes. */
function safeParts(name: string): string[] {
  const parts = name.split('/')
  const safe = parts.length <= 8 && name.length <= 512 && parts.every(part => /^\w[\w.-]*$/.test(part))
  if (!safe || name === CONFIG || name === METRICS) throw new MalformedError(`a job's file may not be called '${name.slice(0, 200)}'`)
  return parts
}

function wrap<T>(path: string, act: () => T): T {
  try {
    return act()
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code
    if (code === undefined) throw error
    const why = existsSync(path) && !statSync(path).isDirectory() ? 'it is not a folder' : (error as Error).message
    throw new InvalidParametersError(`the folder ${path} cannot be written: ${why}`, { cause: error })
  }
}
