import { existsSync, mkdtempSync, readFileSync } from 'node:fs'
import { mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, dirname, join, relative, resolve } from 'node:path'
import pLimit from 'p-limit'
import { GradmeshError, InvalidParametersError, NotFoundError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import type { FileEntry } from '../datasets/index.ts'
import { isHttp, isRemote, joinLocation, refuseCredentials, schemeOf, toPath } from '../datasets/locations.ts'
import type { RemoteStorage } from '../datasets/storage/remote/storage.ts'
import { RUN_FOLDERS } from '../files/index.ts'
import { holdCheckpoint, TENSORBOARD } from '../library/commands.ts'
import { makeFolder } from '../mesh/state/index.ts'
import { isTemporary } from '../system/disk/index.ts'
import type { Context } from './context.ts'
import { abortable } from './interrupt.ts'
import { isReadFromRun } from './upload/run-files.ts'

const CONFIG = 'config.json'
const METRICS = 'metrics.jsonl'
/** How often the local folder is checked for new files, and how often the metrics are uploaded if there are none. */
const POLL_INTERVAL_MS = 1000
const METRICS_INTERVAL_MS = 30_000
/** The suffixes of the files in which exporters store the weights of a large ONNX model. */
const ONNX_DATA_SUFFIXES = ['.data', '_data']

/** The flags that name one file each. */
const INPUTS = ['model', 'solver', 'snapshot', 'weights'] as const

/** The flags that may be URLs. */
export interface FileFlags {
  model?: string
  solver?: string
  snapshot?: string
  weights?: string
  resume?: string
  out?: string
  /** The folder of a run that is done. */
  trained?: string
  detach?: boolean
  /** It is not downloaded, but it replaces the sources of a Caffe net. */
  data?: string
}

/**
 * Runs a command with local copies of the URLs among its flags.
 *
 * @param job - the job whose run `out` may already hold
 */
export async function withRemoteFiles<Flags extends FileFlags>(
  context: Context,
  flags: Flags,
  run: (flags: Flags, remote: RemoteRun) => Promise<void>,
  job?: string
): Promise<void> {
  const remote = new RemoteRun(context)
  try {
    await run({ ...flags, ...(await remote.localize(flags, job)) }, remote)
  } catch (error) {
    // The command's own error is the one to exit with.
    await remote.finish().catch(failure => context.output.warn(failure.message))
    if (error instanceof GradmeshError) error.message = remote.show(error.message)
    throw error
  } finally {
    await remote.close()
  }
}

/**
 * Downloads the inputs of a run, and uploads its folder while the command writes it. The command itself only sees local paths, and the local
 * folder is deleted only once all of it has been uploaded.
 */
export class RemoteRun {
  readonly #context: Context
  readonly #closing = new AbortController()
  readonly #uploads = pLimit(1)
  /** The URL that each local path stands for. */
  readonly #urls = new Map<string, string>()
  /** The size and modification time with which each file was uploaded or downloaded, by name. */
  readonly #transferred = new Map<string, string>()
  #storage: RemoteStorage | undefined
  #temporary: string | undefined
  #out: { folder: string; url: string } | undefined
  #timer: NodeJS.Timeout | undefined
  #metricsDue = 0
  #finishing: Promise<void> | undefined
  #warned = false
  #complete = false

  constructor(context: Context) {
    this.#context = context
  }

  /** Replaces the local paths in `text` with the URLs that they stand for. */
  show(text: string): string {
    for (const [path, url] of this.#urls) text = text.replaceAll(path, () => url)
    return text
  }

  /** Returns local replacements for the flags, and starts uploading if `out` or the resumed run is remote. */
  async localize(flags: FileFlags, job?: string): Promise<FileFlags> {
    const local: FileFlags = {}
    const urls: FileFlags = {}
    for (const name of [...INPUTS, 'trained', 'resume', 'out'] as const) {
      const value = flags[name]
      if (value === undefined || (schemeOf(value) === undefined && !/^hdfs:/i.test(value))) continue
      refuseCredentials(value)
      if (isRemote(value)) urls[name] = value.replace(/\/+$/, '')
      else local[name] = toPath(value)
    }
    // The command refuses --out with --detach.
    if (flags.detach) delete urls.out
    if (Object.keys(urls).length === 0) return local
    const { RemoteStorage } = await import('../datasets/storage/remote/storage.ts')
    const storage = new RemoteStorage()
    this.#storage = storage
    const temporary = temporaryFolder(this.#context.stateBase)
    this.#temporary = temporary
    await abortable(this.#context, async signal => {
      const transfer = { storage, signal }
      for (const name of INPUTS) {
        const [, url = urls[name], builder = ''] = PYTHON_MODULE.exec(urls[name] ?? '') ?? []
        if (url === undefined) continue
        local[name] = (await this.#downloadInput(transfer, url, join(temporary, name), flags.data === undefined)) + builder
      }
      if (urls.trained !== undefined) local.trained = await this.#downloadTrained(transfer, urls.trained, join(temporary, 'trained'))
      const out = urls.out ?? (flags.out === undefined && !flags.detach && isWritableRun(urls.resume) ? urls.resume : undefined)
      const inPlace = out !== undefined && out === urls.resume
      if (urls.resume !== undefined) {
        const folder = join(temporary, 'resumed')
        const checkpoint = await this.#downloadRun(transfer, urls.resume, folder, inPlace)
        local.resume = inPlace ? folder : checkpoint
      }
      if (out === undefined) return
      await storage.checkWritable(out)
      // A local run that is resumed with a remote --out continues in its own folder, and all of that is uploaded.
      const resumed = resolve(this.#context.cwd, local.resume ?? flags.resume ?? '')
      const continues = flags.resume !== undefined && existsSync(join(resumed, CONFIG))
      local.out = continues ? resumed : join(temporary, 'run')
      if (!inPlace) await this.#claim(transfer, out, local.out, continues ? jobIn(join(resumed, CONFIG)) : job)
      else await storage.upload(join(resumed, CONFIG), joinLocation(out, CONFIG), { signal })
      this.#urls.set(local.out, out)
      this.#out = { folder: local.out, url: out }
      this.#timer = setInterval(() => this.#poll(), POLL_INTERVAL_MS)
    })
    return local
  }

  /** Uploads what is left. @throws GradmeshError that says where the files are kept */
  async finish(): Promise<void> {
    if (this.#finishing !== undefined) return
    this.#finishing = this.#finish()
    await this.#finishing
  }

  async close(): Promise<void> {
    try {
      await this.finish()
    } finally {
      this.#closing.abort()
      await this.#storage?.close()
      if (this.#temporary !== undefined && this.#complete) await rm(this.#temporary, { recursive: true, force: true })
    }
  }

  async #finish(): Promise<void> {
    clearInterval(this.#timer)
    if (this.#out !== undefined) {
      const { folder, url } = this.#out
      try {
        await abortable(this.#context, signal => {
          signal.addEventListener('abort', () => this.#closing.abort())
          return this.#uploads(() => this.#upload(true))
        })
      } catch (cause) {
        this.#urls.clear()
        throw new GradmeshError(
          `cannot upload the run to ${url}: ${(cause as Error).message}; all of its files are kept in ${folder}; copy them, or ` +
            `continue with: ${this.#context.mesh} train --resume ${quote(folder)} --out ${quote(url)}`,
          { cause }
        )
      }
    }
    this.#complete = true
  }

  #poll(): void {
    if (this.#uploads.activeCount > 0) return
    this.#uploads(() => this.#upload(performance.now() >= this.#metricsDue)).catch(error => {
      if (this.#warned || this.#finishing !== undefined) return
      this.#warned = true
      this.#context.output.warn(`the run cannot be uploaded now, so it is kept in ${this.#out?.folder} meanwhile: ${error.message}`)
    })
  }

  /** Uploads the files that have changed. The metrics go along with any other file, or alone if `withMetrics` is set. */
  async #upload(withMetrics: boolean): Promise<void> {
    if (this.#out === undefined || !existsSync(join(this.#out.folder, CONFIG))) return
    const { folder, url } = this.#out
    const changed = new Map<string, string>()
    for (const entry of await readdir(folder, { recursive: true, withFileTypes: true })) {
      if (!entry.isFile() || isTemporary(entry.name)) continue
      const name = relative(folder, join(entry.parentPath, entry.name))
      // The second is the temporary folder of a script's files.
      if (name === '.gitignore' || name.startsWith('.snapshot-')) continue
      const version = await versionOf(join(folder, name)).catch(error => {
        // The job has deleted an old checkpoint meanwhile.
        if (error.code !== 'ENOENT') throw error
      })
      if (version !== undefined && this.#transferred.get(name) !== version) changed.set(name, version)
    }
    if (!withMetrics && [...changed.keys()].every(name => name === METRICS || dirname(name) === TENSORBOARD)) return
    const checkpoints = new Set([...changed.keys()].map(name => dirname(name)).filter(name => dirname(name) === 'checkpoints'))
    const holds = [...checkpoints].map(name => holdCheckpoint(join(folder, name)))
    try {
      for (const [name, version] of [...changed].sort(([a], [b]) => (uploadOrder(a) < uploadOrder(b) ? -1 : 1))) {
        await this.#storage?.upload(join(folder, name), joinLocation(url, name), { signal: this.#closing.signal })
        this.#transferred.set(name, version)
      }
    } finally {
      for (const release of holds) release()
    }
    this.#metricsDue = performance.now() + METRICS_INTERVAL_MS
    this.#warned = false
  }

  /** Checks before training that `url` holds no other run than that of `job`, and that it can be written. */
  async #claim(transfer: Transfer, url: string, folder: string, job: string | undefined): Promise<void> {
    const { storage, signal } = transfer
    const scratch = join(this.#temporary ?? '', 'scratch')
    const config = await storage.stat(joinLocation(url, CONFIG), { signal })
    if (config === undefined) {
      await writeFile(scratch, '')
      return await storage.upload(scratch, joinLocation(url, METRICS), { signal })
    }
    await download(transfer, config, scratch)
    if (job === undefined || jobIn(scratch) !== job)
      throw new InvalidParametersError(`${url} holds another run; give an empty --out, or continue that run with --resume ${quote(url)}`)
    if (existsSync(folder)) return
    // The metrics of the run's earlier jobs must be kept.
    const metrics = await storage.stat(joinLocation(url, METRICS), { signal })
    for (const file of metrics === undefined ? [config] : [config, metrics]) await download(transfer, file, join(folder, file.name))
  }

  async #downloadInput(transfer: Transfer, url: string, folder: string, withSources: boolean): Promise<string> {
    const { storage, signal } = transfer
    const file = await storage.stat(url, { signal })
    if (file === undefined) throw new NotFoundError(`there is no file '${url}'; check the URL`)
    const path = join(folder, basename(file.name))
    await download(transfer, file, path)
    for (const suffix of file.name.endsWith('.onnx') ? ONNX_DATA_SUFFIXES : []) {
      const name = basename(path) + suffix
      const data = (await readFile(path)).includes(name) ? await storage.stat(joinLocation(url, `../${name}`), { signal }) : undefined
      if (data !== undefined) await download(transfer, data, path + suffix)
    }
    this.#urls.set(path, url)
    if (!/\.(prototxt|solverstate)$/i.test(path)) return path
    const { downloadCaffeFiles } = await import('../training/index.ts')
    await downloadCaffeFiles(path, url, {
      withSources,
      warn: this.#context.output.warn,
      download: async (from, to) => {
        const named = await storage.stat(from, { signal })
        if (named === undefined) return false
        await download(transfer, named, to)
        this.#urls.set(to, from)
        return true
      },
      list: location => storage.list(location, { signal })
    })
    return path
  }

  /** Downloads a run's ONNX model, or else the files with which PyTorch runs it. Returns the path of the model or of the folder. */
  async #downloadTrained(transfer: Transfer, url: string, folder: string): Promise<string> {
    const { storage, signal } = transfer
    const has = async (name: string): Promise<boolean> => (await storage.stat(joinLocation(url, name), { signal })) !== undefined
    if ((await has('model.onnx')) || !(await has(CONFIG)))
      return await this.#downloadInput(transfer, joinLocation(url, 'model.onnx'), folder, false)
    for (const file of (await storage.list(url, { signal })).files)
      if (isReadFromRun(file.name)) await download(transfer, file, join(folder, file.name))
    this.#urls.set(folder, url)
    return folder
  }

  /** Downloads what resuming needs: the configuration, the model's files and one checkpoint. Returns the checkpoint's path. */
  async #downloadRun(transfer: Transfer, url: string, folder: string, inPlace: boolean): Promise<string> {
    const [, run = url, chosen] = CHECKPOINT_URL.exec(url) ?? []
    const { files } = await transfer.storage.list(run, { signal: transfer.signal })
    if (!files.some(({ name }) => name === CONFIG)) throw new InvalidParametersError(`${run} is not a run folder: it has no ${CONFIG}`)
    const steps = files.flatMap(({ name }) => /^checkpoints\/(\d+(?:-\d+)?)\/manifest\.json$/.exec(name)?.[1] ?? [])
    const step =
      chosen === undefined
        ? steps.sort((a, b) => a.localeCompare(b, 'en', { numeric: true })).at(-1)
        : steps.find(other => other === chosen)
    if (step === undefined)
      throw new InvalidParametersError(
        `${url} holds no complete checkpoint to resume from; start a new run in another folder, without --resume`
      )
    for (const file of files) {
      const { name } = file
      const isScriptFile = Object.values(RUN_FOLDERS).some(own => name.startsWith(`${own}/`))
      if (!isScriptFile && name !== CONFIG && !(inPlace && name === METRICS) && !['model', `checkpoints/${step}`].includes(dirname(name)))
        continue
      await download(transfer, file, join(folder, name))
      if (inPlace) this.#transferred.set(name, await versionOf(join(folder, name)))
    }
    this.#urls.set(folder, run)
    return join(folder, 'checkpoints', step)
  }
}

interface Transfer {
  storage: RemoteStorage
  signal: AbortSignal
}

const PYTHON_MODULE = /^(.*\.py)(:\w+)$/
const CHECKPOINT_URL = /^(.*)\/checkpoints\/(\d+(?:-\d+)?)$/

/** Returns whether a run at this URL is resumed in its own folder. */
function isWritableRun(url: string | undefined): boolean {
  return url !== undefined && !isHttp(url) && !CHECKPOINT_URL.test(url)
}

/** A manifest marks its checkpoint as complete and the model marks the run as done, so each follows the files that belong to it. */
function uploadOrder(name: string): string {
  if (name === CONFIG) return '0'
  if (dirname(name) === '.') return name === METRICS ? '3' : `4 ${/^model\.\w+$/.test(name) ? 1 : 0} ${name}`
  return `${name.startsWith('checkpoints/') ? 2 : 1} ${dirname(name)} ${basename(name) === 'manifest.json' ? 1 : 0} ${name}`
}

async function download({ storage, signal }: Transfer, file: FileEntry, path: string): Promise<void> {
  await mkdir(dirname(path), { recursive: true })
  await storage.download(file, path, { signal })
}

async function versionOf(path: string): Promise<string> {
  const { size, mtimeMs } = await stat(path)
  return `${size} ${mtimeMs}`
}

function jobIn(config: string): string | undefined {
  try {
    return JSON.parse(readFileSync(config, 'utf8')).job
  } catch {
    // A file that is not a run's configuration belongs to no job.
    return undefined
  }
}

/** The system's temporary folder is only a fallback, because it is often kept in memory and emptied on restart. */
function temporaryFolder(stateBase: string): string {
  try {
    makeFolder(join(stateBase, 'transfers'), 0o700)
    return mkdtempSync(join(stateBase, 'transfers', 'run-'))
  } catch {
    return mkdtempSync(join(tmpdir(), 'gradmesh-run-'))
  }
}
