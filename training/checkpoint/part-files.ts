/**
 * Writes the file of one part of a model, and reads any rows of any tensor from the files of a checkpoint.
 *
 * A part's file is a safetensors file with the tensors that named-state.ts lists. Its metadata has the key `rows`, which gives the whole
 * shape and the first row of each tensor that is a slice. A tensor that several parts hold is in each of their files, so a part that
 * restarts reads only its own. python/gradmesh_engine/parts/export.py reads the files too.
 */
import { createReadStream } from 'node:fs'
import { z } from 'zod'
import { MalformedError } from '../../common/index.ts'
import { createOptimizer, type OptimizerSpec } from '../optimizers/index.ts'
import {
  BEST_NAME,
  BEST_PREFIX,
  type NamedRange,
  namedRanges,
  optimizerTensorsOf,
  type PlacedRows,
  sizeOf,
  startOf,
  USAGE_NAME
} from './named-state.ts'
import { type SafetensorsFile, type StreamedTensor, streamSafetensors, type WriteOptions, writeSafetensors } from './safetensors.ts'

const ROWS_KEY = 'rows'
const CHUNK_BYTES = 2 ** 23
/** The metadata key under which an unsplit checkpoint lists the tensors of an engine's own optimizer. */
export const OPTIMIZER_KEY = 'optimizer'

const count = z.int().nonnegative()
const shapeSchema = z.array(count).max(16)
const rowsSchema = z.record(z.string(), z.object({ shape: shapeSchema, row: count }))
const optimizerSchema = z.array(z.object({ key: z.string(), parameter: z.string().optional(), shape: shapeSchema, offset: count }))

type Arenas = Record<NamedRange['arena'], Float32Array>

/**
 * Writes ranges of the arenas without copying them.
 *
 * @param further - rows that are not in the arenas
 */
export async function writePartFile(
  path: string,
  ranges: readonly NamedRange[],
  arenas: Arenas,
  options?: WriteOptions,
  further: { tensors: (PlacedRows & StreamedTensor)[]; metadata: Record<string, string> } = { tensors: [], metadata: {} }
): Promise<void> {
  const tensors = ranges.map(({ name, shape, arena, offset, size }) => ({
    name,
    shape,
    data: arenas[arena].subarray(offset, offset + size)
  }))
  const rows = Object.fromEntries(
    [...ranges, ...further.tensors].flatMap(({ name, whole }) => (whole === undefined ? [] : [[name, whole]]))
  )
  await writeSafetensors(path, [...tensors, ...further.tensors], { ...further.metadata, [ROWS_KEY]: JSON.stringify(rows) }, options)
}

/** The values from `start` to `end` of a whole tensor, which begin at `offset` of the tensor `stored` in a file. */
interface Piece {
  path: string
  stored: string
  /** The position of that tensor's first byte in the file. */
  position: number
  offset: number
  start: number
  end: number
}

/** What the manifest says about the form of a checkpoint. */
export interface SavedForm {
  /** The number of parts of a split model. */
  parts?: number | undefined
  /** For an unsplit model, the number of trained values. */
  parameters?: number | undefined
  optimizer?: OptimizerSpec | undefined
}

/** The tensors in some files of a checkpoint, whichever way its model was split. It holds no values. */
export class SavedTensors {
  /** The shape of each whole tensor, and where its values are. */
  readonly tensors = new Map<string, { shape: number[]; pieces: Piece[] }>()

  /**
   * @param strategyArrays - for an unsplit checkpoint, the `stateArrays` of the strategy that wrote it
   * @throws MalformedError if a file is invalid
   */
  static async open(paths: readonly string[], form: SavedForm, strategyArrays = 0): Promise<SavedTensors> {
    const saved = new SavedTensors()
    for (const path of paths) {
      await streamSafetensors(path, async file => {
        if (form.parts === undefined) saved.#addUnsplit(path, file, form, strategyArrays)
        else saved.#addPart(path, file)
      })
    }
    return saved
  }

  /** Returns why a range cannot be loaded, as the end of a sentence that begins with its name. */
  problemWith(range: PlacedRows): string | undefined {
    const tensor = this.tensors.get(range.name)
    if (tensor === undefined) return 'is missing'
    if (tensor.shape.join() !== (range.whole ?? range).shape.join()) return `has shape [${tensor.shape}]`
    return sizeOfPieces(this.#piecesOf(range)) < range.size ? 'lacks some rows' : undefined
  }

  /** Fills ranges of the arenas, with which there must be no problem. Nothing is written once `signal` has been aborted. */
  async load(ranges: readonly NamedRange[], arenas: Partial<Arenas>, signal?: AbortSignal): Promise<void> {
    const reads = ranges.flatMap(range => this.#piecesOf(range).map(piece => ({ range, piece })))
    for (const [path, own] of Map.groupBy(reads, ({ piece }) => piece.path)) {
      await streamSafetensors(path, async file => {
        for (const { range, piece } of own) {
          const first = range.offset + piece.start - startOf(range)
          for await (const { offset, values } of file.chunks(piece.stored, piece.offset, piece.end - piece.start)) {
            signal?.throwIfAborted()
            arenas[range.arena]!.set(values, first + offset)
          }
        }
      })
    }
  }

  /** Yields the values of a range, with which there must be no problem. */
  async *chunks(range: PlacedRows): AsyncGenerator<Float32Array> {
    for (const { path, position, offset, start, end } of this.#piecesOf(range)) {
      const first = position + 4 * offset
      const bytes = { start: first, end: first + 4 * (end - start) - 1, highWaterMark: CHUNK_BYTES }
      // A chunk of a file is whole, except at the file's end, and has a buffer of its own or starts at a multiple of 8 bytes.
      for await (const chunk of createReadStream(path, bytes)) yield new Float32Array(chunk.buffer, chunk.byteOffset, chunk.length / 4)
    }
  }

  /** Returns pieces that cover a range without overlap, up to the first gap. */
  #piecesOf(range: PlacedRows): Piece[] {
    const { pieces = [] } = this.tensors.get(range.name) ?? {}
    const end = startOf(range) + range.size
    const found: Piece[] = []
    for (let at = startOf(range); at < end; at = found.at(-1)!.end) {
      const piece = pieces.find(other => other.start <= at && at < other.end)
      if (piece === undefined) break
      found.push({ ...piece, offset: piece.offset + at - piece.start, start: at, end: Math.min(end, piece.end) })
    }
    return found
  }

  #add(name: string, shape: number[], piece: Piece): void {
    const tensor = this.tensors.get(name) ?? { shape, pieces: [] }
    if (tensor.shape.join() !== shape.join() || piece.end > sizeOf(shape)) {
      throw new MalformedError(`${piece.path}: its rows of '${name}' do not fit the shape [${tensor.shape}] of the whole tensor`)
    }
    tensor.pieces.push(piece)
    this.tensors.set(name, tensor)
  }

  #addPart(path: string, file: SafetensorsFile): void {
    const rows = new Map(Object.entries(parseMetadata(path, file, ROWS_KEY, rowsSchema)))
    for (const [name, { shape, start: position }] of file.tensors) {
      const whole = rows.get(name)
      const start = startOf({ whole })
      this.#add(name, whole?.shape ?? shape, { path, stored: name, position, offset: 0, start, end: start + sizeOf(shape) })
    }
  }

  /** An unsplit checkpoint stores the model's tensors in the order of their arena, and each other arena as one tensor. */
  #addUnsplit(path: string, file: SafetensorsFile, form: SavedForm, arrays: number): void {
    const model: (PlacedRows & { lrMult: number; decayMult: number })[] = []
    let floats = 0
    for (const [name, { shape }] of [...file.tensors].sort(([, a], [, b]) => a.start - b.start)) {
      if (name.startsWith('@') && name !== USAGE_NAME) continue
      model.push({ name, shape, offset: floats, size: sizeOf(shape), lrMult: 1, decayMult: 1 })
      floats += sizeOf(shape)
    }
    const total = form.parameters ?? floats
    const parameters = model.filter(({ offset }) => offset < total)
    const floatsOf = (name: string) => sizeOf(file.tensors.get(name)?.shape ?? [0])
    const builtIn = () => {
      const optimizer = form.optimizer && createOptimizer(form.optimizer, { total, parameters })
      return optimizer?.stateFloats === floatsOf('@optimizer') ? optimizerTensorsOf(optimizer.stateParts, parameters) : undefined
    }
    const tensors = OPTIMIZER_KEY in file.metadata ? parseMetadata(path, file, OPTIMIZER_KEY, optimizerSchema) : builtIn()
    const names = new Set(parameters.map(({ name }) => name))
    const isOutside = tensors?.some(
      ({ parameter, offset, shape }) =>
        offset + sizeOf(shape) > floatsOf('@optimizer') || (parameter !== undefined && !names.has(parameter))
    )
    if (isOutside) throw new MalformedError(`${path}: its metadata '${OPTIMIZER_KEY}' does not describe its tensors`)
    const ranges = namedRanges({
      parameters,
      statistics: model.slice(parameters.length),
      optimizer: { floats: floatsOf('@optimizer'), tensors },
      strategy: { floats: floatsOf('@strategy'), arrays: arrays * floats <= floatsOf('@strategy') ? arrays : 0 }
    })
    const best = file.tensors.get(BEST_NAME)
    const usage = model.find(({ name }) => name === USAGE_NAME)
    for (const { name, shape, arena, offset, size } of ranges) {
      let place = { stored: name, offset: 0 }
      if (arena !== 'parameters') place = { stored: arena === 'state' ? '@strategy' : '@optimizer', offset }
      else if (name.startsWith(`${USAGE_NAME}/`)) place = { stored: USAGE_NAME, offset: offset - usage!.offset }
      const piece = { path, start: 0, end: size }
      this.#add(name, shape, { ...piece, ...place, position: file.tensors.get(place.stored)!.start })
      if (arena === 'parameters' && best !== undefined && floatsOf(BEST_NAME) === floats)
        this.#add(BEST_PREFIX + name, shape, { ...piece, stored: BEST_NAME, position: best.start, offset })
    }
  }
}

function sizeOfPieces(pieces: readonly Piece[]): number {
  return pieces.reduce((sum, { start, end }) => sum + end - start, 0)
}

function parseMetadata<T>(path: string, { metadata }: SafetensorsFile, key: string, schema: z.ZodType<T>): T {
  try {
    return schema.parse(JSON.parse(metadata[key] ?? ''))
  } catch (cause) {
    throw new MalformedError(`${path} is not the file of a checkpoint: its metadata '${key}' is missing or invalid`, { cause })
  }
}
