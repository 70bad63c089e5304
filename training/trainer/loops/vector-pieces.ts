// Cuts a rank's part of a small sum into messages.
//
// A script gathers values by summing a row for each rank, so the format leaves out zeros. A piece has the vector's length and the end of
// the range that it covers, and then runs, each with its offset, its length and its values.
import { MalformedError } from '../../../common/index.ts'

/** A message holds at most 64 KiB. */
const VALUES_PER_MESSAGE = 8000
const HEADER = 2

export type Vector = Float32Array | Float64Array

/** Returns the piece that begins at `start`, and where the next one does. */
export function cutPiece(values: Vector, start: number): { piece: Float64Array; end: number } {
  const piece = [values.length, 0]
  let at = start
  for (;;) {
    while (values[at] === 0) at++
    const limit = Math.min(values.length, at + VALUES_PER_MESSAGE - piece.length - HEADER)
    if (limit <= at) break
    const [first, lengthAt] = [at, piece.push(at, 0) - 1]
    // A gap of two zeros is no longer than the header of another run.
    while (at < limit && !(values[at] === 0 && values[at + 1] === 0 && values[at + 2] === 0)) piece.push(values[at++])
    piece[lengthAt] = at - first
  }
  piece[1] = at
  return { piece: Float64Array.from(piece), end: at }
}

/** Adds any rank's piece to `sum`, and returns whether that rank has more. */
export function addPiece(sum: Float64Array, piece: Float64Array): boolean {
  for (let at = HEADER; at < piece.length;) {
    const [offset, length] = [piece[at++], piece[at++]]
    const fits = offset >= 0 && offset + length <= sum.length && at + length <= piece.length
    if (!fits) throw new MalformedError('malformed statistics message: a run lies outside its vector')
    for (let i = 0; i < length; i++) sum[offset + i] += piece[at++]
  }
  return piece[1] < sum.length
}
