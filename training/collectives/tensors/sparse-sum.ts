import { MalformedError } from '../../../common/index.ts'
import type { Codec } from '../../compression/codecs.ts'
import type { Links } from './links.ts'

/** A tensor's range of the gradients. It holds the indices of this rank's rows as 32-bit integers, and then the values of those rows. */
export interface SparseRange {
  range: Float32Array
  /** The number of floats in a row. */
  width: number
}

const indicesIn = (words: Float32Array, rows: number) => new Uint32Array(words.buffer, words.byteOffset, rows)
const valuesOf = ({ range, width }: SparseRange, rows: number) => range.subarray(rows, rows * (width + 1))
const payloadWords = (rows: number, width: number, codec: Codec) => (rows === 0 ? 0 : rows + codec.words(rows * width))

/** Whether sending each rank's rows to all others takes fewer bytes than an allreduce of the whole tensor. */
export function rowsAreSmaller({ range, width }: SparseRange, rowsByRank: readonly number[], codec: Codec, ranksPerLink: number): boolean {
  return ranksPerLink * rowsByRank.reduce((sum, rows) => sum + payloadWords(rows, width, codec), 0) < 2 * codec.words(range.length)
}

/** Replaces this rank's rows with its dense gradient. */
export function expandRows(sparse: SparseRange, rows: number): void {
  const indices = indicesIn(sparse.range, rows).slice()
  const values = valuesOf(sparse, rows).slice()
  sparse.range.fill(0)
  addRows(sparse, indices, values)
}

/** The reverse of {@link expandRows}. Returns the number of rows that are not zero, or undefined if it has left the range dense. */
export function compactRows({ range, width }: SparseRange): number | undefined {
  const indices: number[] = []
  for (let at = 0; at < range.length; at++) {
    if (range[at] === 0) continue
    indices.push(Math.floor(at / width))
    at += width - 1 - (at % width)
  }
  const rows = indices.length
  if (rows * (width + 1) >= range.length) return undefined
  for (const [row, index] of indices.entries()) range.copyWithin(row * width, index * width, (index + 1) * width)
  range.copyWithin(rows, 0, rows * width)
  indicesIn(range, rows).set(indices)
  return rows
}

/** Sends this rank's rows to all others, and replaces them with the dense sum, which is added in rank order. */
export async function sumRows(
  links: Links,
  id: string,
  sparse: SparseRange,
  { rowsByRank, codec, step }: { rowsByRank: readonly number[]; codec: Codec; step: number }
): Promise<void> {
  const { range, width } = sparse
  const payloads = rowsByRank.map(rows => new Float32Array(payloadWords(rows, width, codec)))
  const own = payloads[links.rank]!
  const ownRows = rowsByRank[links.rank]!
  indicesIn(own, ownRows).set(indicesIn(range, ownRows))
  if (ownRows > 0) codec.encode(valuesOf(sparse, ownRows), own.subarray(ownRows), { seed: step * links.world + links.rank })
  await Promise.all([links.receive(id, from => payloads[from]!), links.send(id, () => own)])
  links.signal.throwIfAborted()
  range.fill(0)
  for (const [from, rows] of rowsByRank.entries()) {
    if (rows === 0) continue
    const indices = indicesIn(payloads[from]!, rows)
    const values = new Float32Array(rows * width)
    const isValid = indices.every(index => index * width < range.length) && codec.decode(payloads[from]!.subarray(rows), values)
    if (!isValid) throw links.blame(from, new MalformedError('a trainer sent malformed rows of a sparse gradient'))
    addRows(sparse, indices, values)
  }
}

function addRows({ range, width }: SparseRange, indices: Uint32Array, values: Float32Array): void {
  for (let row = 0; row < indices.length; row++) {
    const start = indices[row]! * width
    for (let column = 0; column < width; column++) range[start + column]! += values[row * width + column]!
  }
}
