import { type FileHandle, open } from 'node:fs/promises'
import { MalformedError, parseJson } from '../../common/index.ts'
import { type WriteHash, writeAtomically } from '../../system/disk/index.ts'

/** A named float32 tensor of a safetensors file. */
export interface NamedTensor {
  name: string
  shape: number[]
  data: Float32Array
}

/** A tensor to write. `dtype` is the format's name of its element type, such as `I64`, and defaults to `F32`. */
export interface TypedTensor extends Omit<NamedTensor, 'data'> {
  data: ArrayBufferView
  dtype?: string
}

/** A float32 tensor to write whose values need not be in memory. A chunk may overwrite the previous one. */
export interface StreamedTensor extends Omit<NamedTensor, 'data'> {
  chunks: Iterable<Float32Array> | AsyncIterable<Float32Array>
}

/** The limit that the safetensors format sets on the size of a header. */
const MAX_HEADER_BYTES = 100_000_000

export interface WriteOptions {
  /** Is awaited with the file's temporary path when the tensors' memory may change again, which is before the file is flushed. */
  onRead?: ((temporary: string) => Promise<void> | void) | undefined
  /** Receives the file's bytes. */
  hash?: WriteHash
}

/**
 * Writes a safetensors file: the header length as 8 little-endian bytes, a JSON header, and the tensors in order. The file appears at
 * `path` only after it is complete and flushed to disk.
 */
export async function writeSafetensors(
  path: string,
  tensors: Iterable<TypedTensor | StreamedTensor>,
  metadata: Record<string, string> = {},
  { onRead, hash }: WriteOptions = {}
): Promise<void> {
  const list = [...tensors]
  const bytesOf = (data: ArrayBufferView) => new Uint8Array(data.buffer, data.byteOffset, data.byteLength)
  const sized = list.map(tensor => ({
    ...tensor,
    bytes: 'data' in tensor ? tensor.data.byteLength : tensor.shape.reduce((a, b) => a * b, 4)
  }))
  async function* content(): AsyncGenerator<Uint8Array> {
    yield* encodeHeader(sized, metadata)
    for (const tensor of list) {
      if ('data' in tensor) yield bytesOf(tensor.data)
      else for await (const chunk of tensor.chunks) yield bytesOf(chunk)
    }
  }
  await writeAtomically(path, hash?.through(content()) ?? content(), { onWritten: onRead })
}

/** Returns the parts of a safetensors file, which refer to the tensors' memory. */
export function encodeSafetensors(tensors: Iterable<TypedTensor>, metadata: Record<string, string>): Uint8Array[] {
  const list = [...tensors]
  const header = encodeHeader(
    list.map(tensor => ({ ...tensor, bytes: tensor.data.byteLength })),
    metadata
  )
  return [...header, ...list.map(({ data }) => new Uint8Array(data.buffer, data.byteOffset, data.byteLength))]
}

/** Returns the parts of a safetensors file that precede the data of its tensors. */
export function encodeHeader(list: (Omit<TypedTensor, 'data'> & { bytes: number })[], metadata: Record<string, string> = {}): Uint8Array[] {
  const header: Record<string, unknown> = { __metadata__: metadata }
  let offset = 0
  for (const { name, shape, bytes, dtype = 'F32' } of list) {
    header[name] = { dtype, shape, data_offsets: [offset, offset + bytes] }
    offset += bytes
  }
  let json = JSON.stringify(header)
  // Pad the header so that the data starts at a multiple of 8 bytes.
  json = json.padEnd(Math.ceil(Buffer.byteLength(json) / 8) * 8 - Buffer.byteLength(json) + json.length, ' ')
  const head = Buffer.from(json)
  const length = Buffer.alloc(8)
  length.writeBigUInt64LE(BigInt(head.length))
  return [length, head]
}

/** Reading in chunks lets other work use the thread pool during a large tensor, and a single call cannot read 2 GiB. */
const READ_CHUNK_BYTES = 8 * 1024 * 1024

/** Fills `bytes` from the file, starting at `position`. Returns false if the file ends first. */
async function readAll(file: FileHandle, bytes: Uint8Array, position: number): Promise<boolean> {
  for (let at = 0; at < bytes.length;) {
    const { bytesRead } = await file.read(bytes, at, Math.min(bytes.length - at, READ_CHUNK_BYTES), position + at)
    if (bytesRead === 0) return false
    at += bytesRead
  }
  return true
}

/**
 * Reads the float32 tensors of a safetensors file.
 *
 * @throws MalformedError if the file is invalid; sizes in the header are checked before any memory is allocated for them
 */
export async function readSafetensors(path: string): Promise<{ tensors: Map<string, NamedTensor>; metadata: Record<string, string> }> {
  return await streamSafetensors(path, async file => {
    const tensors = new Map<string, NamedTensor>()
    for (const [name, { shape }] of file.tensors) tensors.set(name, { name, shape, data: await file.read(name) })
    return { tensors, metadata: file.metadata }
  })
}

/** An open safetensors file of float32 tensors. */
export interface SafetensorsFile {
  /** `start` is the position of a tensor's first byte in the file. */
  tensors: ReadonlyMap<string, { shape: number[]; start: number }>
  metadata: Record<string, string>
  read(name: string): Promise<Float32Array>
  /**
   * Reads a tensor in chunks, or only `count` floats from index `first`. Each chunk has its offset from there in floats, and overwrites the
   * previous one.
   */
  chunks(name: string, first?: number, count?: number): AsyncIterable<{ offset: number; values: Float32Array }>
}

/** Like {@link readSafetensors}, but holds in memory only what `use` reads. The file is closed when `use` has finished. */
export async function streamSafetensors<T>(path: string, use: (file: SafetensorsFile) => Promise<T>): Promise<T> {
  return await withFile(path, async (file, { entries, metadata }) => {
    for (const [name, { dtype }] of entries) {
      if (dtype !== 'F32') throw invalidTensor(path, name, `has type ${JSON.stringify(dtype)}; only F32 is supported`)
    }
    let buffer: Uint8Array | undefined
    return await use({
      tensors: entries,
      metadata: typeof metadata === 'object' && metadata !== null ? (metadata as Record<string, string>) : {},
      read: name => readFloats(file, path, name, entries.get(name)!),
      async *chunks(name, first = 0, count = Number.POSITIVE_INFINITY) {
        const entry = entries.get(name)!
        const start = entry.start + 4 * first
        const end = Math.min(entry.end, start + 4 * count)
        buffer ??= new Uint8Array(READ_CHUNK_BYTES)
        for (let at = start; at < end; at += READ_CHUNK_BYTES) {
          const bytes = buffer.subarray(0, end - at)
          if (!(await readAll(file, bytes, at))) throw new MalformedError(`${path}: the file is truncated inside tensor ${name}`)
          yield { offset: (at - start) / 4, values: new Float32Array(bytes.buffer, 0, bytes.length / 4) }
        }
      }
    })
  })
}

/**
 * Reads a safetensors file that another program may have written. Floating-point tensors of 16 bits or more are converted to float32, and
 * the others are listed without `data`.
 *
 * @throws MalformedError if the file is invalid
 */
export async function readAnySafetensors(path: string): Promise<Map<string, { shape: number[]; dtype: string; data?: Float32Array }>> {
  return await withFile(path, async (file, { entries }) => {
    const tensors = new Map<string, { shape: number[]; dtype: string; data?: Float32Array }>()
    for (const [name, entry] of entries) {
      const { shape, dtype } = entry
      tensors.set(name, { shape, dtype, data: FLOAT_TYPES.has(dtype) ? await readFloats(file, path, name, entry) : undefined })
    }
    return tensors
  })
}

/** Returns the types, shapes and byte ranges of a file's tensors without reading them. @throws MalformedError */
export function listSafetensors(path: string): Promise<Map<string, Entry>> {
  return withFile(path, async (_, { entries }) => entries)
}

/** @throws MalformedError */
export function readSafetensorsMetadata(path: string): Promise<Record<string, string>> {
  return withFile(path, async (_, { metadata }) => ({ ...(metadata as Record<string, string>) }))
}

/** Checks a file's header without reading its tensors. @throws MalformedError */
export async function checkSafetensors(path: string): Promise<void> {
  await withFile(path, async () => {})
}

async function withFile<T>(
  path: string,
  read: (file: FileHandle, header: Awaited<ReturnType<typeof readHeader>>) => Promise<T>
): Promise<T> {
  const file = await open(path)
  try {
    return await read(file, await readHeader(file, path))
  } finally {
    await file.close()
  }
}

/** The size of an element of each floating-point type, and its conversion to float32. */
const FLOAT_TYPES = new Map<string, { bytes: number; convert(buffer: ArrayBuffer): Float32Array }>([
  ['F32', { bytes: 4, convert: buffer => new Float32Array(buffer) }],
  ['F64', { bytes: 8, convert: buffer => new Float32Array(new Float64Array(buffer)) }],
  ['F16', { bytes: 2, convert: buffer => new Float32Array(new Float16Array(buffer)) }],
  ['BF16', { bytes: 2, convert: buffer => new Float32Array(new Uint32Array(new Uint16Array(buffer)).map(bits => bits << 16).buffer) }]
])

async function readFloats(file: FileHandle, path: string, name: string, { dtype, start, end }: Entry): Promise<Float32Array> {
  const bytes = new Uint8Array(end - start)
  if (!(await readAll(file, bytes, start))) throw new MalformedError(`${path}: the file is truncated inside tensor ${name}`)
  return FLOAT_TYPES.get(dtype)!.convert(bytes.buffer)
}

function invalidTensor(path: string, name: string, problem: string): MalformedError {
  return new MalformedError(`${path}: tensor ${JSON.stringify(name.slice(0, 80))} ${problem}`)
}

/** Files that are often mistaken for safetensors files, by their first bytes, and what to do about each. */
const OTHER_FILES: [start: string, advice: string][] = [
  ['version ', 'it is a Git LFS pointer, so download the weights with git lfs pull'],
  ['PK\x03\x04', 'it is a zip file such as torch.save writes, so save the weights with safetensors.torch.save_file']
]

/** A tensor's shape and the byte range of its data in the file. */
interface Entry {
  shape: number[]
  dtype: string
  start: number
  end: number
}

async function readHeader(file: FileHandle, path: string): Promise<{ entries: Map<string, Entry>; metadata: unknown }> {
  const { size } = await file.stat()
  const length = Buffer.alloc(8)
  if ((await file.read(length, 0, 8, 0)).bytesRead < 8) throw new MalformedError(`${path}: the file is shorter than a safetensors header`)
  const headerBytes = Number(length.readBigUInt64LE())
  if (headerBytes > MAX_HEADER_BYTES || headerBytes + 8 > size) {
    const advice = OTHER_FILES.find(([start]) => length.toString('latin1').startsWith(start))?.[1]
    if (advice !== undefined) throw new MalformedError(`${path} is not a safetensors file; ${advice}`)
    throw new MalformedError(`${path}: invalid header length of ${headerBytes} bytes in a file of ${size} bytes`)
  }
  const head = Buffer.alloc(headerBytes)
  await file.read(head, 0, headerBytes, 8)
  const { __metadata__: metadata, ...tensors } = parseHeader(path, head.toString())
  const data = 8 + headerBytes
  const entries = new Map<string, Entry>()
  for (const [name, entry] of Object.entries(tensors)) {
    const { shape, dtype, start, end } = checkEntry(path, name, entry, size - data)
    entries.set(name, { shape, dtype, start: data + start, end: data + end })
  }
  return { entries, metadata }
}

function parseHeader(path: string, text: string): Record<string, unknown> {
  try {
    const header: unknown = parseJson(text)
    if (typeof header === 'object' && header !== null && !Array.isArray(header)) return header as Record<string, unknown>
  } catch {
    // Invalid JSON gets the same error as a header of the wrong type.
  }
  throw new MalformedError(`${path}: its header is not a JSON object`)
}

function checkEntry(path: string, name: string, entry: unknown, available: number): Entry {
  const { dtype, shape, data_offsets: offsets } = (entry ?? {}) as { dtype?: unknown; shape?: unknown; data_offsets?: unknown }
  const wrong = (what: string) => invalidTensor(path, name, what)
  if (typeof dtype !== 'string' || !/^\w{1,16}$/.test(dtype)) throw wrong('has no valid type')
  const natural = (x: unknown): x is number => Number.isSafeInteger(x) && (x as number) >= 0
  if (!Array.isArray(shape) || shape.length > 16 || !shape.every(natural)) throw wrong('has no valid shape')
  if (!Array.isArray(offsets) || offsets.length !== 2 || !offsets.every(natural)) throw wrong('has no valid offsets')
  const [start, end] = offsets as [number, number]
  const bytes = shape.reduce((a, b) => a * b, FLOAT_TYPES.get(dtype)?.bytes ?? 0)
  if (end < start || end > available) throw wrong(`has the byte range ${start} to ${end}, outside the file's ${available} bytes of data`)
  if (FLOAT_TYPES.has(dtype) && end - start !== bytes) throw wrong(`has ${end - start} bytes for shape [${shape}], which needs ${bytes}`)
  return { shape, dtype, start, end }
}
