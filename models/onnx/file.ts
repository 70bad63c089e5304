import { open, readFile, realpath, stat } from 'node:fs/promises'
import { dirname, isAbsolute, join } from 'node:path'
import { create, toBinary } from '@bufbuild/protobuf'
import { AbortedError, contains, InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import type { Graph } from '../graph/types.ts'
import { EXTERNAL } from './constants.ts'
import { type LoadOptions, parse, type ReadModel, readOnnx } from './load.ts'
import { type ModelProto, ModelProtoSchema, type NodeProto, StringStringEntryProtoSchema, type TensorProto } from './pb/onnx_pb.ts'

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
  return (await readOnnxFile(path, options)).graph
}

/** Like {@link openOnnx}, but also returns what was found out about the file. */
export async function readOnnxFile(path: string, options: OpenOptions = {}): Promise<ReadModel> {
  const { signal, ...rest } = options
  return await withFileErrors(path, signal, async () => {
    const { bytes, model, ranges } = await readModel(path, signal)
    const pieces = new Map<string, Uint8Array>()
    for (const range of ranges.values()) if (!pieces.has(range.key)) pieces.set(range.key, await readRange(range, signal))
    return readOnnx(model ?? bytes, { ...rest, name: path, external: (...wanted) => pieceOf(pieces, ...wanted) })
  })
}

/** Returns the size of an ONNX file and its external data in bytes, without reading a file of more than `limit` bytes. */
export async function onnxSize(path: string, limit: number, options: { signal?: AbortSignal } = {}): Promise<number> {
  return await withFileErrors(path, options.signal, async () => {
    const { size } = await stat(path)
    return size > limit ? size : (await readModel(path, options.signal)).size
  })
}

/**
 * Embeds a model's external data in the ONNX file, so that it can be sent as one file. A file without external data is returned unchanged.
 *
 * @throws TooLargeError if the result is too large for one file, and the same errors as {@link openOnnx}
 */
export async function packOnnx(path: string, options: { signal?: AbortSignal } = {}): Promise<Uint8Array> {
  const { signal } = options
  return await withFileErrors(path, signal, async () => await embed(path, await readModel(path, signal), signal))
}

/**
 * Like {@link packOnnx}, but a model that is too large for one file gets a single data file instead, however many it has now.
 *
 * @param options.location - the name that the data file will have, next to the model
 * @param options.above - the size in bytes above which the data file is used
 */
export async function bundleOnnx(
  path: string,
  { location, above = MAX_FILE, signal }: { location: string; above?: number; signal?: AbortSignal }
): Promise<{ model: Uint8Array; data?: Uint8Array }> {
  return await withFileErrors(path, signal, async () => {
    const file = await readModel(path, signal)
    const { bytes, model, ranges, size } = file
    if (model === undefined || size <= above || ranges.size === 0) return { model: await embed(path, file, signal) }
    const data = new Uint8Array(size - bytes.byteLength)
    let offset = 0
    for (const [tensor, range] of ranges) {
      await readRange(range, signal, data.subarray(offset, offset + range.length))
      const place = { location, offset: String(offset), length: String(range.length) }
      tensor.externalData = Object.entries(place).map(([key, value]) => create(StringStringEntryProtoSchema, { key, value }))
      offset += range.length
    }
    return { model: toBinary(ModelProtoSchema, model), data }
  })
}

async function embed(path: string, { bytes, model, ranges, size }: ModelFile, signal?: AbortSignal): Promise<Uint8Array> {
  if (model === undefined || ranges.size === 0) return bytes
  if (size > MAX_FILE) throw new TooLargeError(`${path} and its data files exceed ${MAX_FILE} bytes, which is the limit for one ONNX file`)
  for (const [tensor, range] of ranges) {
    tensor.rawData = await readRange(range, signal)
    tensor.dataLocation = 0
    tensor.externalData = []
  }
  return toBinary(ModelProtoSchema, model)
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
  /** Where each tensor with external data is stored. */
  ranges: Map<TensorProto, Range>
  /** The size of the file and of those ranges, in bytes. */
  size: number
}

interface Range {
  /** See {@link keyOf}. */
  key: string
  file: string
  offset: number
  length: number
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
    return { bytes, ranges: new Map(), size: bytes.byteLength }
  }
  const ranges = await locateExternal(path, model, signal)
  return { bytes, model, ranges, size: [...ranges.values()].reduce((sum, range) => sum + range.length, bytes.byteLength) }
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

/** Yields all tensors of a graph, including those in its branches and loops. */
function* tensorsOf(graph: { initializer?: TensorProto[]; node: NodeProto[] }): Generator<TensorProto> {
  yield* graph.initializer ?? []
  for (const { t, g } of graph.node.flatMap(node => node.attribute)) {
    if (t !== undefined) yield t
    if (g !== undefined) yield* tensorsOf(g)
  }
}

/** Finds the external data of every tensor, and checks that the file is inside the model's folder and contains the range. */
async function locateExternal(path: string, model: ModelProto, signal?: AbortSignal): Promise<Map<TensorProto, Range>> {
  const ranges = new Map<TensorProto, Range>()
  let total = 0
  for (const tensor of [model.graph ?? { node: [] }, ...model.functions].flatMap(graph => [...tensorsOf(graph)])) {
    if (tensor.dataLocation !== EXTERNAL) continue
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
    ranges.set(tensor, { key: keyOf(location, offset, entry('length')), file, offset, length })
  }
  return ranges
}

async function readRange({ file, offset, length }: Range, signal?: AbortSignal, buffer = new Uint8Array(length)): Promise<Uint8Array> {
  signal?.throwIfAborted()
  const handle = await open(file, 'r')
  try {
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
