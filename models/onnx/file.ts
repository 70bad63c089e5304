import { open, readFile, realpath, stat } from 'node:fs/promises'
import { dirname, isAbsolute, join } from 'node:path'
import { toBinary } from '@bufbuild/protobuf'
import { AbortedError, contains, InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import type { Graph } from '../graph/types.ts'
import { EXTERNAL } from './constants.ts'
import { type LoadOptions, loadOnnx, parse } from './load.ts'
import { type ModelProto, ModelProtoSchema, type TensorProto } from './pb/onnx_pb.ts'
import { missingParameters, moduleTensors, signatureOf } from './torch.ts'

/** The size limit of the ONNX format in bytes. Larger models store their weights in external data files. */
const MAX_FILE = 2 ** 31 - 1
/** The size limit for all external data of one model, in bytes. */
const MAX_EXTERNAL = 2 ** 33

export interface OpenOptions extends Omit<LoadOptions, 'external' | 'name'> {
  signal?: AbortSignal
}

/**
 * Loads a forward model from an ONNX file and its external data files, which must be inside the model's folder.
 *
 * @throws InvalidParametersError if the file cannot be read
 * @throws MalformedError with the file name and the problem
 */
export async function openOnnx(path: string, options: OpenOptions = {}): Promise<Graph> {
  const { signal, ...rest } = options
  return await withFileErrors(path, signal, async () => {
    const { bytes, pieces } = await readModel(path, signal)
    return loadOnnx(bytes, { ...rest, name: path, external: (...wanted) => pieceOf(pieces, ...wanted) })
  })
}

/**
 * Embeds a model's external data in the ONNX file, so that it can be sent as one file. A file without external data is returned unchanged.
 *
 * @throws TooLargeError if the result is too large for one file, and the same errors as {@link openOnnx}
 */
export async function packOnnx(path: string, options: { signal?: AbortSignal } = {}): Promise<Uint8Array> {
  const { signal } = options
  return await withFileErrors(path, signal, async () => {
    const { bytes, model, pieces } = await readModel(path, signal)
    if (model === undefined || pieces.size === 0) return bytes
    let total = bytes.byteLength
    for (const tensor of externalTensors(model)) {
      const entry = (key: string) => tensor.externalData.find(e => e.key === key)?.value
      const length = entry('length')
      const piece = pieces.get(keyOf(entry('location') ?? '', Number(entry('offset') ?? 0), length))!
      total += piece.byteLength
      if (total > MAX_FILE)
        throw new TooLargeError(`${path} and its data files exceed ${MAX_FILE} bytes, which is the most that can be submitted with a job`)
      tensor.rawData = piece
      tensor.dataLocation = 0
      tensor.externalData = []
    }
    return toBinary(ModelProtoSchema, model)
  })
}

/**
 * Lists the parameters of the original PyTorch module that the exported file is missing. The exporter folds batch normalization into
 * convolutions, and merges weights that have equal values. The list is empty if every parameter is present, even in transposed form, or if
 * the file does not describe its module.
 *
 * @throws the same errors as {@link openOnnx}
 */
export async function mergedParameters(path: string, options: { signal?: AbortSignal } = {}): Promise<string[]> {
  const { signal } = options
  return await withFileErrors(path, signal, async () => {
    const { bytes, model, pieces } = await readModel(path, signal)
    if (model?.graph === undefined || signatureOf(model.graph) === undefined) return []
    const graph = loadOnnx(bytes, { name: path, external: (...wanted) => pieceOf(pieces, ...wanted) })
    return missingParameters(moduleTensors(model.graph)!, graph)
  })
}

/** Converts file system errors into errors that name the file. */
async function withFileErrors<T>(path: string, signal: AbortSignal | undefined, read: () => Promise<T>): Promise<T> {
  try {
    return await read()
  } catch (error) {
    if (signal?.aborted) throw new AbortedError(`opening ${path} was aborted`, { cause: error })
    const code = (error as NodeJS.ErrnoException).code
    if (typeof code === 'string') throw new InvalidParametersError(`${path} cannot be read (${code})`, { cause: error })
    throw error
  }
}

interface ModelFile {
  bytes: Uint8Array
  /** Undefined if the bytes cannot be parsed. The loader then reports the problem. */
  model?: ModelProto
  /** The byte ranges that were read from its external data files. */
  pieces: Map<string, Uint8Array>
}

async function readModel(path: string, signal?: AbortSignal): Promise<ModelFile> {
  const info = await stat(path)
  if (!info.isFile()) throw new InvalidParametersError(`${path} is not a file`)
  if (info.size > MAX_FILE) throw new TooLargeError(`${path} has ${info.size} bytes; the limit for an ONNX file is ${MAX_FILE}`)
  const bytes = await readFile(path, { signal })
  let model: ModelProto
  try {
    model = parse(bytes)
  } catch {
    return { bytes, pieces: new Map() }
  }
  return { bytes, model, pieces: await readExternal(path, model, signal) }
}

/** A tensor without a length extends to the end of its data file. */
function keyOf(location: string, offset: number, length: string | undefined): string {
  return `${location}@${offset}+${length ?? ''}`
}

function pieceOf(pieces: ReadonlyMap<string, Uint8Array>, tensor: string, location: string, offset: number, length: number): Uint8Array {
  const piece = pieces.get(keyOf(location, offset, String(length))) ?? pieces.get(keyOf(location, offset, undefined))?.subarray(0, length)
  if (piece?.byteLength === length) return piece
  throw new MalformedError(`${tensor}: its data file '${location}' is too short`)
}

function* externalTensors(model: ModelProto): Generator<TensorProto> {
  for (const t of model.graph?.initializer ?? []) if (t.dataLocation === EXTERNAL) yield t
  for (const n of [...(model.graph?.node ?? []), ...model.functions.flatMap(f => f.node)]) {
    for (const a of n.attribute) if (a.t?.dataLocation === EXTERNAL) yield a.t
  }
}

/** Reads the external data of every tensor, after checking that the file is inside the model's folder and contains the range. */
async function readExternal(path: string, model: ModelProto, signal?: AbortSignal): Promise<Map<string, Uint8Array>> {
  const pieces = new Map<string, Uint8Array>()
  let total = 0
  for (const tensor of externalTensors(model)) {
    signal?.throwIfAborted()
    const entry = (key: string) => tensor.externalData.find(e => e.key === key)?.value
    const location = entry('location') ?? ''
    const offset = Number(entry('offset') ?? 0)
    const file = await resolveDataFile(path, tensor.name, location)
    const { size } = await stat(file)
    const length = Number(entry('length') ?? size - offset)
    if (!(Number.isSafeInteger(offset) && Number.isSafeInteger(length) && offset >= 0 && length >= 0 && offset + length <= size)) {
      throw new MalformedError(
        `${path}: tensor '${tensor.name}' needs bytes ${offset} to ${offset + length} of '${location}', which has ${size}`
      )
    }
    total += length
    if (total > MAX_EXTERNAL) throw new TooLargeError(`${path}: its data files hold more than ${MAX_EXTERNAL} bytes`)
    const key = keyOf(location, offset, entry('length'))
    if (!pieces.has(key)) pieces.set(key, await readRange(file, offset, length))
  }
  return pieces
}

async function readRange(file: string, offset: number, length: number): Promise<Uint8Array> {
  const handle = await open(file, 'r')
  try {
    const buffer = new Uint8Array(length)
    let done = 0
    while (done < length) {
      const { bytesRead } = await handle.read(buffer, done, Math.min(length - done, 2 ** 30), offset + done)
      if (bytesRead === 0) throw new MalformedError(`${file} ended while it was read`)
      done += bytesRead
    }
    return buffer
  } finally {
    await handle.close()
  }
}

async function resolveDataFile(path: string, tensor: string, location: string): Promise<string> {
  const folder = await realpath(dirname(path))
  const refuse = (why: string): never => {
    throw new MalformedError(`${path}: data file '${location}' of tensor '${tensor}' ${why}`)
  }
  if (location === '' || isAbsolute(location) || location.includes('\0')) return refuse('must be a path inside the model’s folder')
  let file: string
  try {
    file = await realpath(join(folder, location))
  } catch {
    return refuse('does not exist')
  }
  if (file === folder || !contains(folder, file)) return refuse('is outside the model’s folder')
  return file
}
