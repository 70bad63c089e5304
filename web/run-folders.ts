import { createReadStream, existsSync, statSync } from 'node:fs'
import { readdir, readFile, stat } from 'node:fs/promises'
import { basename, join, relative, resolve, sep } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { InvalidParametersError, type Logger, NotFoundError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import { asRevision } from '../files/projects/index.ts'
import type { RunEnd } from '../library/commands.ts'
import {
  type CallOptions,
  type FileOptions,
  isFinal,
  type JobEvent,
  type JobFile,
  type JobSpec,
  type JobStatus
} from '../node/service-types.ts'
import { isTemporary } from '../system/disk/index.ts'
import { EXPLICIT_FIELDS, resolveSpec } from '../training/spec/index.ts'
import type { HistoryFeed } from './history/histories.ts'
import type { JobReader } from './routes/node.ts'

const CONFIG = 'config.json'
const METRICS = 'metrics.jsonl'
/** A run's status is read from the end of its metrics, so that listing many long runs is fast. */
const TAIL_BYTES = 256 * 1024
/** A run without a final state counts as running if its metrics have grown within this time. */
const RECENT_MS = 120_000
/** A folder whose metrics have grown within this time is taken to be followed by its command. */
const FOLLOWED_MS = 10_000
const POLL_MS = 1000
const NEWLINE = 10
const END_FIELDS = ['submitted', 'finished', 'runSeconds', 'deviceSeconds', 'step', 'epoch', 'samples'] as const satisfies (keyof RunEnd)[]

/** A folder that a command has written leaves out the options that were not given, and one that was fetched has them. */
const DEFAULTS: Partial<JobSpec> = resolveSpec({ globalBatch: 1 } as JobSpec)
for (const name of [...EXPLICIT_FIELDS, 'globalBatch'] as const) delete DEFAULTS[name]

/** The fields that an event of each type needs to be usable. A line without them is damaged. */
const REQUIRED_FIELDS: Record<string, Record<string, 'string' | 'number'> | undefined> = {
  metrics: { trainer: 'string', step: 'number', samples: 'number', time: 'number' },
  evaluation: { step: 'number' },
  values: { step: 'number' },
  generation: { generation: 'number', reason: 'string' },
  state: { state: 'string' },
  paused: { message: 'string' },
  epoch: { epoch: 'number' },
  checkpoint: { step: 'number', name: 'string' }
}

/** How far a metrics file has been read. */
interface Cursor {
  offset: number
  skipped: number
}

/** Returns the status that a node has of a job, or undefined if no node knows it. */
export type FindJob = (job: string) => Promise<(Pick<JobStatus, 'state' | 'message'> & Partial<JobStatus>) | undefined>

/** Presents run folders as jobs. A job's id is the name of its folder. Runs that are still being written are followed. */
export class RunFolders implements JobReader {
  readonly #roots: string[]
  readonly #logger: Logger | undefined
  readonly #findJob: FindJob | undefined
  /** The path of each run by its id. Ids are never reassigned. */
  readonly #paths = new Map<string, string>()
  readonly #statuses = new Map<string, { version: string; status: JobStatus }>()
  readonly #warned = new Set<string>()

  private constructor(roots: string[], logger?: Logger, findJob?: FindJob) {
    this.#findJob = findJob
    this.#roots = roots
    this.#logger = logger
  }

  /**
   * @param paths - run folders, or folders that contain run folders
   * @param findJob - is asked about a run without an end, because a folder records nothing once no command follows its job
   * @throws InvalidParametersError if a path is neither
   */
  static async open(paths: string[], logger?: Logger, findJob?: FindJob): Promise<RunFolders> {
    const roots = paths.map(path => resolve(path))
    for (const root of roots) {
      if (!existsSync(root)) throw new InvalidParametersError(`there is no folder ${root}; give the --out folder of a run`)
      const runs = await runsIn(root)
      if (runs.length === 0) throw new InvalidParametersError(`${root} is not a run folder and contains none: it has no ${CONFIG}`)
      if (runs[0] === root) await readConfig(root)
    }
    return new RunFolders(roots, logger, findJob)
  }

  async jobs(): Promise<JobStatus[]> {
    const statuses: JobStatus[] = []
    for (const id of await this.#scan()) {
      try {
        statuses.push(await this.job(id))
      } catch (error) {
        if (!this.#warned.has(id)) this.#logger?.warn(`run ${id} is left out: ${(error as Error).message}`)
        this.#warned.add(id)
      }
    }
    return statuses.sort((a, b) => a.submitted - b.submitted)
  }

  async job(id: string): Promise<JobStatus> {
    const path = await this.#pathOf(id)
    const { size, mtimeMs } = await stat(join(path, existsSync(join(path, METRICS)) ? METRICS : CONFIG))
    const version = `${size} ${mtimeMs} ${(await stat(join(path, CONFIG))).mtimeMs}`
    let known = this.#statuses.get(id)
    if (known?.version !== version) {
      known = { version, status: await readStatus(id, path, size, mtimeMs) }
      this.#statuses.set(id, known)
    }
    const { status } = known
    if (isFinal(status.state)) return status
    const ageMs = Date.now() - mtimeMs
    const { job } = await readConfig(path)
    const found = await this.#findJob?.(job)
    if (found !== undefined) {
      const { message } = found
      const isBehind = ageMs > FOLLOWED_MS && (isFinal(found.state) || (found.step ?? 0) > status.step + (status.spec.logEvery ?? 0))
      const advice = `this folder ends at step ${status.step}; to update it, run: mesh fetch ${job} --out ${quote(path)}`
      const own = {
        job: id,
        spec: status.spec,
        resumes: undefined,
        message: isBehind ? [message, advice].filter(Boolean).join('; ') : message
      }
      return { ...status, ...(isFinal(found.state) && { finished: mtimeMs }), ...found, ...own }
    }
    if (ageMs < RECENT_MS) return status
    return { ...status, state: 'stopped', message: 'the run folder does not record how the job ended', samplesPerSecond: undefined }
  }

  /** Yields the events that the folder has now. */
  async *follow(id: string, { from = 0, signal }: CallOptions & { from?: number } = {}): AsyncGenerator<JobEvent> {
    let index = 0
    const path = await this.#pathOf(id)
    const cursor = { offset: 0, skipped: 0 }
    for await (const events of readEvents(path, cursor, signal)) {
      for (const event of events) if (index++ >= from) yield event
    }
    if (cursor.skipped > 0) this.#logger?.warn(`damaged lines skipped in ${join(path, METRICS)}: ${cursor.skipped}`)
  }

  /** Lists the regular files. Links are left out, because they could lead out of the folder. */
  async files(id: string): Promise<JobFile[]> {
    const path = await this.#pathOf(id)
    const files: JobFile[] = []
    const visit = async (folder: string): Promise<void> => {
      for (const entry of await readdir(folder, { withFileTypes: true })) {
        const file = join(folder, entry.name)
        if (entry.isDirectory()) await visit(file)
        else if (entry.isFile() && !isTemporary(entry.name))
          files.push({ name: relative(path, file).replaceAll(sep, '/'), bytes: (await stat(file)).size, cid: '' })
      }
    }
    await visit(path)
    return files.sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  async *file(id: string, name: string, { offset = 0, signal }: FileOptions = {}): AsyncGenerator<Uint8Array> {
    if (!(await this.files(id)).some(file => file.name === name)) throw new NotFoundError(`run ${id} has no file '${name.slice(0, 200)}'`)
    yield* createReadStream(join(await this.#pathOf(id), name), { start: offset, signal })
  }

  readonly feed: HistoryFeed = async (id, history, loaded, signal) => {
    const path = await this.#pathOf(id)
    const cursor = { offset: 0, skipped: 0 }
    const file = join(path, METRICS)
    const identity = () => {
      const { ino, birthtimeMs, size = 0 } = statSync(file, { throwIfNoEntry: false }) ?? {}
      return size < cursor.offset ? 'truncated' : `${ino} ${birthtimeMs}`
    }
    const original = identity()
    for (;;) {
      // The next request starts a new history.
      if (identity() !== original) throw new NotFoundError(`${file} has been replaced or deleted`)
      for await (const events of readEvents(path, cursor, signal)) for (const event of events) history.add(event)
      if (cursor.skipped > history.skipped) this.#logger?.warn(`damaged lines skipped in ${file}: ${cursor.skipped}`)
      history.skipped = cursor.skipped
      loaded()
      await sleep(POLL_MS, undefined, { signal })
    }
  }

  async #pathOf(id: string): Promise<string> {
    if (!this.#paths.has(id)) await this.#scan()
    const path = this.#paths.get(id)
    if (path === undefined || !existsSync(join(path, CONFIG))) throw new NotFoundError(`there is no run '${id.slice(0, 200)}'`)
    return path
  }

  /** Returns the ids of the runs that exist now. Folders with equal names get a number. */
  async #scan(): Promise<string[]> {
    const paths = new Set((await Promise.all(this.#roots.map(runsIn))).flat())
    const ids = new Map(Array.from(this.#paths, ([id, path]) => [path, id]))
    return Array.from(paths, path => {
      let id = ids.get(path) ?? basename(path)
      for (let n = 2; (this.#paths.get(id) ?? path) !== path; n++) id = `${basename(path)}-${n}`
      this.#paths.set(id, path)
      return id
    })
  }
}

async function runsIn(root: string): Promise<string[]> {
  if (existsSync(join(root, CONFIG))) return [root]
  // A path that is not a readable folder contains no runs.
  const names = await readdir(root).catch(() => [])
  return names.map(name => join(root, name)).filter(path => existsSync(join(path, CONFIG)))
}

async function readConfig(
  path: string
): Promise<{ job: string; spec: JobSpec; started?: string; fetched?: string; ended?: RunEnd } & Pick<JobStatus, 'score' | 'revision'>> {
  try {
    const config = JSON.parse(await readFile(join(path, CONFIG), 'utf8'))
    if (typeof config?.spec?.model !== 'string') throw new Error('it describes no job')
    return config
  } catch (error) {
    throw new InvalidParametersError(`${join(path, CONFIG)} is not the configuration of a run (${(error as Error).message})`)
  }
}

async function readStatus(job: string, path: string, size: number, modified: number): Promise<JobStatus> {
  const { spec, started, fetched, score, revision, ended: end } = await readConfig(path)
  const submitted = Date.parse(started ?? fetched ?? '') || modified
  const zeros = { generation: 0, step: 0, epoch: 0, samples: 0, epochSize: 0, deviceSeconds: 0, preempted: 0 }
  const status: JobStatus = {
    job,
    spec: { ...DEFAULTS, ...spec } as JobSpec,
    state: 'running',
    members: [],
    submitted,
    ...zeros,
    ...(score && { score })
  }
  status.revision = asRevision(revision)
  let testLoss: number | undefined
  let reportedAt = modified
  // The nodes' events are merged, so one may still say that a job runs after another has reported its end.
  let ended: string | undefined
  // Such a run exports its best model, whose evaluation may be anywhere in the file.
  const { keepBest, earlyStop } = spec as JobSpec
  const metric = keepBest ?? (earlyStop === undefined ? undefined : 'loss')
  for await (const events of readEvents(path, { offset: metric === undefined ? Math.max(0, size - TAIL_BYTES) : 0, skipped: 0 })) {
    for (const event of events) {
      if (event.type === 'metrics') {
        Object.assign(status, { step: event.step, epoch: event.epoch, samples: event.samples, loss: event.loss })
        reportedAt = event.time
      } else if (event.type === 'evaluation') {
        if (metric === 'loss' && testLoss !== undefined && event.loss >= testLoss) continue
        if (metric === 'accuracy' && status.accuracy !== undefined && (event.accuracy ?? 0) <= status.accuracy) continue
        status.accuracy = event.accuracy
        testLoss = event.loss
      } else if (event.type === 'state') {
        if (isFinal(event.state)) ended = event.job
        if (isFinal(event.state) || event.job !== ended) Object.assign(status, { state: event.state, message: event.message })
      } else if (event.type === 'generation') status.generation = event.generation
      else if (event.type === 'epoch') status.epochSize = event.committed
    }
  }
  status.testLoss = testLoss
  if (status.state === 'done') status.loss = testLoss ?? status.loss
  if (!isFinal(status.state)) return status
  // Releases up to 0.9.0 have not stored the end, and a folder that they have fetched has only the time of the download.
  const began = started === undefined ? ((await firstReportOf(path)) ?? submitted) : submitted
  const figures = END_FIELDS.flatMap(name => (Number.isFinite(end?.[name]) ? [[name, end![name]]] : []))
  return { ...status, submitted: Math.min(began, reportedAt), finished: reportedAt, ...Object.fromEntries(figures) }
}

async function firstReportOf(path: string): Promise<number | undefined> {
  for await (const events of readEvents(path, { offset: 0, skipped: 0 })) {
    for (const event of events) if (event.type === 'metrics') return event.time
  }
  return undefined
}

/** Yields batches of the events after the cursor, and advances it. Damaged lines are counted in the cursor. */
async function* readEvents(path: string, cursor: Cursor, signal?: AbortSignal): AsyncGenerator<JobEvent[]> {
  const file = join(path, METRICS)
  if (!existsSync(file)) return
  const parse = (lines: Buffer): JobEvent[] => {
    cursor.offset += lines.length
    const events: JobEvent[] = []
    for (const line of lines.toString('utf8').split('\n')) {
      const event = line.trim() === '' ? null : parseEvent(line)
      if (event === undefined) cursor.skipped++
      else if (event !== null) events.push(event)
    }
    return events
  }
  let rest = Buffer.alloc(0)
  for await (const chunk of createReadStream(file, { start: cursor.offset, highWaterMark: 2 ** 20, signal })) {
    const bytes = Buffer.concat([rest, chunk])
    const end = bytes.lastIndexOf(NEWLINE) + 1
    rest = bytes.subarray(end)
    yield parse(bytes.subarray(0, end))
  }
  // An incomplete last line may be in the middle of being written, so it is damaged only once the file has stopped growing.
  if (rest.length > 0 && (parseEvent(rest.toString('utf8')) || Date.now() - (await stat(file)).mtimeMs > POLL_MS)) yield parse(rest)
}

function parseEvent(line: string): JobEvent | undefined {
  try {
    const event = JSON.parse(line)
    const fields = REQUIRED_FIELDS[event.type]
    for (const name in fields) if (typeof event[name] !== fields[name]) return undefined
    if (event.type === 'generation' && !isGeneration(event)) return undefined
    if (typeof (event.message ?? '') !== 'string') return undefined
    return typeof event.type === 'string' ? event : undefined
  } catch {
    // The caller counts the line as damaged.
    return undefined
  }
}

function isGeneration({ members, slots = [], hosts = [], cause }: Extract<JobEvent, { type: 'generation' }>): boolean {
  const lists = [members, slots, hosts, cause === undefined ? [] : cause.notes]
  return lists.every(list => Array.isArray(list) && list.every(item => typeof item === 'string'))
}
