/**
 * Converts the state of a script's attached objects to another split. python/gradmesh_engine/script/objects/packing.py defines its form:
 * two floats with the size of the text part and the length of the text, one float per byte of JSON, and then the tensors.
 *
 * The text is edited without being parsed, because JavaScript would lose Python's infinities and the types of its numbers.
 */
import { InvalidParametersError } from '../../common/index.ts'
import { isTiedToLayout, type NamedRange, type PlacedRows } from '../checkpoint/named-state.ts'
import type { SavedTensors } from '../checkpoint/part-files.ts'
import { optimizedNames, type Passage, passagesOf } from './state-passages.ts'

const HEAD_FLOATS = 2
const TEXT_UNIT = 2 ** 12

/** Matches a tensor in the text. That of a shard is wrapped in a list with its whole shape and its first row. */
const TENSOR = /(?:\["rows",(\[[\d,]+\]),(\d+),)?\["tensor",("\w+","\w+"),(\[[\d,]*\]),(\d+),(\d+)\]/g

/** Some rows of a tensor, which begin at `offset` of the saved arena `stored`. */
interface SavedRows {
  stored: string
  offset: number
  floats: number
  row: number
  rows: number
}

/** The trainer whose script gets the state. */
export interface ScriptTarget {
  /** It is present with `--shard`. */
  shard: { index: number; count: number } | undefined
  /** Whether the trainer is a stage of a pipeline, whose optimizers have state only for its own `parameters`. */
  isStage?: boolean
  parameters: readonly PlacedRows[]
}

/**
 * Returns the size of the target's `optimizer` arena, its start, and the ranges that fill in its tensors.
 *
 * @param path - the checkpoint's name in error messages
 * @throws InvalidParametersError if the state does not fit
 */
export async function reshardScriptState(
  path: string,
  saved: SavedTensors,
  target: ScriptTarget
): Promise<{ floats: number; head: Float32Array; ranges: NamedRange[] }> {
  const misfit = new InvalidParametersError(
    `${path}: the state of the script's attached objects cannot be split in this way; resume with the run's script and its split`
  )
  const names = [...saved.tensors.keys()].filter(name => name.startsWith('@optimizer#') && isTiedToLayout(name))
  const sources = await Promise.all(names.map(name => readText(saved, name, misfit)))
  const merged = merge(sources, target)
  if (merged === undefined) throw misfit

  const copies: { from: SavedRows; skipped: number; offset: number; size: number }[] = []
  let [text, copiedTo, size] = ['', 0, 0]
  for (const [i, match] of [...merged.text.matchAll(TENSOR)].entries()) {
    const wasSharded = match[1] !== undefined
    const whole: number[] = JSON.parse(match[1] ?? match[4]!)
    const pieces = merged.tensors[i]!.slice(0, wasSharded ? undefined : 1)
    const isSharded = target.shard !== undefined && (wasSharded || followsParameter(merged.text, match.index, whole, target.parameters))
    const total = whole[0] ?? 1
    const [start, end] = isSharded ? rowsOf(total, target.shard!) : [0, total]
    const begin = size
    let row = start
    for (const from of pieces.toSorted((a, b) => a.row - b.row)) {
      const rows = Math.min(end, from.row + from.rows) - row
      if (rows <= 0 || from.row > row) continue
      const rowFloats = from.floats / from.rows
      copies.push({ from, skipped: (row - from.row) * rowFloats, offset: size, size: rows * rowFloats })
      size += rows * rowFloats
      row += rows
    }
    if (row < end) throw misfit
    const shape = whole.length === 0 ? [] : [end - start, ...whole.slice(1)]
    const local = `["tensor",${match[3]},${JSON.stringify(shape)},${begin},${size}]`
    text += merged.text.slice(copiedTo, match.index) + (isSharded ? `["rows",${JSON.stringify(whole)},${start},${local}]` : local)
    copiedTo = match.index + match[0].length + Number(wasSharded)
  }
  text += merged.text.slice(copiedTo)

  // A float32 must hold the length. With the size that the script will choose itself, its tensors need not move later.
  const unit = 2 ** Math.max(0, bitLength(text.length) - 24)
  text = text.padEnd(Math.ceil(text.length / unit) * unit)
  const textFloats = TEXT_UNIT * 2 ** bitLength(Math.floor((2 * text.length) / TEXT_UNIT))
  const head = new Float32Array(HEAD_FLOATS + text.length)
  head.set([textFloats, text.length])
  head.set(Buffer.from(text, 'latin1'), HEAD_FLOATS)
  const ranges = copies.map(({ from, skipped, offset, size }) =>
    rangeOf(saved, from.stored, from.offset + skipped, size, HEAD_FLOATS + textFloats + offset)
  )
  if (ranges.some(range => saved.problemWith(range) !== undefined)) throw misfit
  return { floats: HEAD_FLOATS + textFloats + size, head, ranges }
}

const bitLength = (value: number): number => 32 - Math.clz32(value)

type Source = Awaited<ReturnType<typeof readText>>

/** Returns the text that the target's script needs, and for each of its tensors the pieces that the sources have of it. */
function merge(sources: Source[], { isStage, parameters }: ScriptTarget): { text: string; tensors: SavedRows[][] } | undefined {
  const copies = new Map<string, (Passage & { source: Source })[]>()
  for (const source of sources) {
    for (const passage of passagesOf(source.text)) {
      const key = `${passage.optimizer} ${passage.parameter}`
      copies.set(key, [...(copies.get(key) ?? []), { ...passage, source }])
    }
  }
  const order = ([{ optimizer, parameter = -1 }]: Passage[]) => optimizer * 2 ** 32 + parameter
  const ordered = [...copies.values()].sort((a, b) => order(a) - order(b))
  const names = optimizedNames(sources[0]?.text ?? '')
  if (sources.length === 0 || (isStage && names?.length !== ordered.at(-1)![0].optimizer)) return undefined
  const own = new Set(parameters.map(({ name }) => name))
  const merged = { text: '', tensors: [] as SavedRows[][] }
  for (const holders of ordered) {
    const [{ source, start, end, optimizer, parameter }] = holders
    if (isStage && parameter !== undefined && !own.has(names![optimizer]![parameter]!)) continue
    const pieces = holders.map(({ source, start, end }) =>
      source.tensors.filter(({ index }) => index >= start && index < end).map(match => savedRows(source, match))
    )
    if (pieces.some(({ length }) => length !== pieces[0]!.length)) return undefined
    merged.text += source.text.slice(start, end)
    merged.tensors.push(...pieces[0]!.map((_, i) => pieces.map(ofSource => ofSource[i]!)))
  }
  return merged
}

async function readText(saved: SavedTensors, name: string, misfit: Error) {
  const read = async (first: number, count: number): Promise<Float32Array> => {
    const range = rangeOf(saved, name, first, count, 0)
    if (!Number.isSafeInteger(count) || count < 0 || saved.problemWith(range) !== undefined) throw misfit
    const values = new Float32Array(count)
    await saved.load([range], { parameters: values, optimizer: values, state: values })
    return values
  }
  const [textFloats, length] = await read(0, HEAD_FLOATS)
  const text = Buffer.from(Uint8Array.from(await read(HEAD_FLOATS, length!))).toString('latin1')
  return { name, text, tensors: [...text.matchAll(TENSOR)], tensorsStart: HEAD_FLOATS + textFloats! }
}

function savedRows({ name, tensorsStart }: Source, [, , row = '0', , shape, start, end]: RegExpExecArray): SavedRows {
  const [rows = 1] = JSON.parse(shape!)
  return { stored: name, offset: tensorsStart + Number(start), floats: Number(end) - Number(start), row: Number(row), rows }
}

/** Returns the range that copies `size` floats from index `first` of a saved arena to `offset` of the `optimizer` arena. */
function rangeOf(saved: SavedTensors, name: string, first: number, size: number, offset: number): NamedRange {
  return { name, arena: 'optimizer', offset, size, shape: [size], whole: { shape: saved.tensors.get(name)!.shape, row: first } }
}

/** FSDP2 divides rows as `torch.chunk` does, so the last shards may have fewer or none. */
function rowsOf(total: number, { index, count }: NonNullable<ScriptTarget['shard']>): [number, number] {
  const most = Math.ceil(total / count)
  return [Math.min(index * most, total), Math.min((index + 1) * most, total)]
}

/** Whether a tensor of an unsplit script is sharded like a parameter: it is an optimizer's state for one, or its copy in another module. */
function followsParameter(text: string, at: number, shape: number[], parameters: readonly PlacedRows[]): boolean {
  const alike = parameters.filter(({ whole }) => whole?.shape.join() === shape.join())
  const groups = '["param_groups",'
  const isInOptimizer = text.lastIndexOf('["state",["dict"', at) > text.lastIndexOf(groups, at) && text.includes(groups, at)
  return alike.some(({ name }) => isInOptimizer || text.endsWith(`${name}",`, at))
}
