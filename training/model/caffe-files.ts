import { readFile, stat } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join, resolve } from 'node:path'
import { AbortedError, contains, decodeText, InvalidParametersError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { UPLOAD_PREFIX } from '../../jobs/types.ts'
import { type CaffeNet, type CaffeSolver, isSolver, type NetReference, parseNet, parseSolver } from '../../models/index.ts'
import { modelFileName } from '../names/model-file.ts'

/** The size limit for a net or solver file. */
export const MAX_PROTOTXT_BYTES = 16 * 1024 * 1024
/** The size limit for a weights file or a solver state, which is protobuf's own limit. */
export const MAX_WEIGHTS_BYTES = 2 ** 31 - 1
/** How many directories are searched for a file that a solver refers to, starting with the solver's own and moving up. */
export const MAX_SEARCH_DEPTH = 6

/** A Caffe net, or a Caffe solver with the nets that it refers to. */
export interface CaffeFiles {
  text: string
  solver?: CaffeSolver
  net: CaffeNet
  /** The test net, if it differs from the training net. */
  testNet?: CaffeNet
  /** The text of each net that the solver refers to, by its file name in the job. */
  nets: Map<string, string>
}

export interface ReadOptions {
  /** Whether these are the job's copies of the files. They are all in one folder, and messages show only their base names. */
  carried?: boolean
  signal?: AbortSignal
}

/**
 * Reads a net, or a solver and its nets. A solver's paths are relative to the directory that Caffe was started in, which is unknown here,
 * so {@link find} searches for them. For the copy of a solver in a job or a run folder, the nets must be next to it.
 *
 * @throws InvalidParametersError, NotFoundError, MalformedError, TooLargeError naming the file
 */
export async function readCaffe(path: string, { carried = false, signal }: ReadOptions = {}): Promise<CaffeFiles> {
  const shown = (path: string) => (carried ? basename(path) : path)
  const text = await readText(path, signal)
  const nets = new Map<string, string>()
  if (!isSolver(text)) return { text, net: parseNet(text, shown(path)), nets }
  const solver = parseSolver(text, shown(path))
  const read = async (reference: NetReference): Promise<CaffeNet> => {
    if ('net' in reference) return reference.net
    const name = netName(reference.file, path)
    const file = carried || (await isRunCopy(path)) ? join(dirname(path), name) : await find(reference.file, path)
    if (file === undefined) {
      throw new NotFoundError(
        `${reference.at}: the net '${reference.file}' was not found; put it next to ${basename(path)} or give its path`
      )
    }
    const text = await readText(file, signal)
    nets.set(name, text)
    return parseNet(text, shown(file))
  }
  const net = await read(solver.train)
  return { text, solver, net, ...(solver.test === undefined ? {} : { testNet: await read(solver.test) }), nets }
}

/** Returns the file name of a net in a job, which must differ from the solver's. */
function netName(file: string, solver: string): string {
  const name = modelFileName(file)
  return name === modelFileName(solver) ? `net-${name}` : name
}

/** Whether a net or solver is the copy in a run folder. Such a copy uses only the files next to it, because the originals may change. */
export async function isRunCopy(path: string): Promise<boolean> {
  const folder = dirname(resolve(path))
  return basename(folder) === 'model' && (await stat(join(folder, '..', 'metrics.jsonl')).catch(() => undefined))?.isFile() === true
}

/**
 * Finds a file that a solver refers to. It tries the path from the working directory, from the solver's directory and from its parents,
 * and finally the base name next to the solver.
 *
 * @param inside - to find a folder instead, the name of a file that it must contain
 */
export async function find(file: string, solver: string, inside = ''): Promise<string | undefined> {
  const candidates = [resolve(file)]
  for (let at = dirname(resolve(solver)), up = 0; !isAbsolute(file) && up < MAX_SEARCH_DEPTH; at = dirname(at), up++)
    candidates.push(join(at, file))
  candidates.push(join(dirname(solver), basename(file)))
  // A file that somebody has uploaded must not lead to the node's own files.
  const uploadEnd = resolve(solver).indexOf(`${UPLOAD_PREFIX}/`)
  const root = uploadEnd < 0 ? undefined : resolve(solver).slice(0, uploadEnd + UPLOAD_PREFIX.length)
  for (const candidate of candidates) {
    if (root !== undefined && !contains(root, resolve(candidate))) continue
    const found = await stat(join(candidate, inside)).catch(() => undefined)
    if (found?.isFile() === true) return candidate
  }
  return undefined
}

async function readText(path: string, signal?: AbortSignal): Promise<string> {
  return decodeText(await readBytes(path, MAX_PROTOTXT_BYTES, signal))
}

/** @throws InvalidParametersError, TooLargeError naming the file */
export async function readBytes(path: string, maxBytes: number, signal?: AbortSignal): Promise<Uint8Array<ArrayBuffer>> {
  try {
    const info = await stat(path)
    if (!info.isFile()) throw new InvalidParametersError(`${path} is not a file`)
    if (info.size > maxBytes) throw new TooLargeError(`${path} has ${info.size} bytes; the limit is ${maxBytes}`)
    return await readFile(path, signal === undefined ? {} : { signal })
  } catch (error) {
    if (signal?.aborted) throw new AbortedError(`reading ${path} was aborted`, { cause: error })
    const code = (error as NodeJS.ErrnoException).code
    if (typeof code === 'string') throw new InvalidParametersError(`${path} cannot be read (${code})`, { cause: error })
    throw error
  }
}
