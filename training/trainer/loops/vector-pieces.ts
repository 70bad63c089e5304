// Cuts a rank's part of a small sum into messages.
import { MalformedError } from '../../../common/index.ts'

/** A message holds at most 64 KiB. */
const VALUES_PER_MESSAGE = 8000
const HEADER = 2

export type Vector = Float32Array | Float64Array

export interface PieceFormat {
  /** Returns the piece that begins at `start`, and where the next one does. */
  cut(values: Vector, start: number): { piece: Float64Array; end: number }
  /** Returns a length that is the same in all ranks' pieces of one round, unless their vectors differ in length. */
  lengthOf(piece: Float64Array): number
  /** Adds any rank's piece of the round in which this rank's begins at `start`. Returns whether that rank has more. */
  add(sum: Float64Array, piece: Float64Array, start: number): boolean
}

/** Wire version 1 uses this format, except for scripts. */
export const DENSE: PieceFormat = {
  cut: (values, start) => ({
    piece: Float64Array.from(values.subarray(start, start + VALUES_PER_MESSAGE)),
    end: start + VALUES_PER_MESSAGE
  }),
  lengthOf: piece => piece.length,
  add(sum, piece, start) {
    for (let i = 0; i < piece.length; i++) sum[start + i] += piece[i]
    return start + piece.length < sum.length
  }
}

/**
 * A script gathers values by summing a row for each rank, so this format leaves out zeros. A piece has the vector's length and the end of
 * the range that it covers, and then runs, each with its offset, its length and its values.
 */
export const SPARSE: PieceFormat = {
  cut(values, start) {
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
  },
  lengthOf: piece => piece[0],
  add(sum, piece) {
    for (let at = HEADER; at < piece.length; ) {
      const [offset, length] = [piece[at++], piece[at++]]
      const fits = offset >= 0 && offset + length <= sum.length && at + length <= piece.length
      if (!fits) throw new MalformedError('malformed statistics message: a run lies outside its vector')
      for (let i = 0; i < length; i++) sum[offset + i] += piece[at++]
    }
    return piece[1] < sum.length
  }
}
