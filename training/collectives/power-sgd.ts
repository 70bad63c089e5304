import type { Matrix } from '../exchange/matrices.ts'
import type { Range, StrategyEffect } from '../exchange/strategy.ts'
import { part, type Reducer, type ReducerInit, type ReducerLayout, type ReductionOptions, sumReducer } from './reducer.ts'

interface Factor extends Matrix {
  /** The offsets of this matrix's P among all P factors, and of its Q among all Q factors. */
  p: number
  q: number
}

/**
 * Divides an array into the matrices to factor and the rest: vectors, scalars, and matrices that factoring would not shrink.
 *
 * Arena `outgoing` holds P with the unfactored rest and the tail (`sums`), then Q, then the orthonormalised P, then the residual of this
 * round and that of the last completed round. Arena `state` holds the previous Q.
 */
export function powerSgdLayout(rank: number, { size, tail, outgoing, matrices = [] }: ReducerLayout) {
  const factors: Factor[] = []
  const rest: { offset: number; length: number }[] = []
  let [p, q, at, restSize] = [0, 0, 0, 0]
  const leave = (offset: number, length: number) => {
    if (length > 0) rest.push({ offset, length })
    restSize += Math.max(0, length)
  }
  for (const { offset, rows, columns } of matrices) {
    if (offset + rows * columns > size || rank * (rows + columns) >= rows * columns) continue
    leave(at, offset - at)
    factors.push({ offset, rows, columns, p, q })
    p += rows * rank
    q += columns * rank
    at = offset + rows * columns
  }
  leave(at, size - at)
  const out = (offset: number, length: number): Range => ({ arena: 'outgoing', offset: outgoing + offset, length })
  const sums = out(0, p + restSize + tail)
  const qs = out(sums.length, q)
  const orthonormal = out(sums.length + q, p)
  const fresh = out(sums.length + q + p, size)
  const sizes = { landing: 0, outgoing: sums.length + q + p + 2 * size, state: q }
  return { factors, rest, restSize, p, sums, qs, orthonormal, fresh, sizes }
}

/**
 * PowerSGD approximates each summed matrix by a low-rank product P̂·Qᵀ, using one step of power iteration from the previous round's Q:
 *
 *     P ← Σ M_r·Q;  P̂ ← orthonormal columns of P;  Q ← Σ M_rᵀ·P̂;  ΣM ≈ P̂·Qᵀ
 *
 * Both sums are ordinary allreduces with any algorithm, so traffic does not grow with the number of ranks. Each rank keeps the residual
 * M_r − P̂·(M_rᵀ·P̂)ᵀ divided by its sample count, and adds it to its next M_r multiplied by the next sample count. The result is exact if
 * the rank of the factors is at least that of ΣM. Vectors, and matrices that would not shrink, are summed uncompressed.
 *
 * @see Vogels, Karimireddy & Jaggi 2019, arXiv 1905.13727
 */
export function powerSgdReducer(reduction: ReductionOptions, init: ReducerInit, first: number, effects: StrategyEffect[]): Reducer {
  const { power: k, powerFeedback: feedback } = reduction
  const { key, size, tail } = init
  const { factors, rest, restSize, p, sums, qs, orthonormal, fresh } = powerSgdLayout(k, init)

  const kept = part(fresh, size, size)
  const lastQ: Range = { arena: 'state', offset: init.state, length: qs.length }
  const array: Range = { arena: init.arena, offset: 0, length: size }
  const tails: Range = { ...array, offset: size, length: tail }
  const pOf = (range: Range, f: Factor) => part(range, f.p, f.rows * k)
  const qOf = (range: Range, f: Factor) => part(range, f.q, f.columns * k)
  const matrixOf = (range: Range, f: Factor) => part(range, f.offset, f.rows * f.columns)

  const sumP = sumReducer(`${key}p`, first)
  const sumQ = sumReducer(`${key}q`, first)
  // Another rank completed the interrupted round, so that round's residual counts; see gather.ts.
  if (feedback && init.interruptedRound > 0 && init.interruptedRound < first) effects.push({ type: 'copy', into: kept, from: fresh })
  let phase: 'none' | 'p' | 'q' | 'done' = 'none'
  let samples = 0
  /** The data that this rank factors. A rank without samples factors the zeros in the array and keeps its residual for later. */
  const own = () => (samples > 0 ? fresh : array)

  /** Calls `effect` for each unfactored range, with its place in the array and its place after the P factors. */
  function restInto(effect: (inArray: Range, inSums: Range) => void): void {
    let at = p
    for (const { offset, length } of rest) {
      effect(part(array, offset, length), part(sums, at, length))
      at += length
    }
  }

  function advance(e: StrategyEffect[]): void {
    if (phase === 'p' && sumP.hasResult()) {
      phase = 'q'
      e.push({ type: 'copy', into: orthonormal, from: part(sums, 0, p) })
      for (const f of factors) {
        const [m, hat, local] = [matrixOf(own(), f), pOf(orthonormal, f), qOf(qs, f)]
        const { rows, columns } = f
        const share = samples > 0 ? 1 / samples : 1
        e.push(
          { type: 'orthonormalise', into: hat, rows, columns: k },
          { type: 'matmul', into: local, a: m, b: hat, rows: columns, inner: rows, columns: k, transposeA: true },
          { type: 'matmul', into: m, a: hat, b: local, rows, inner: k, columns, transposeB: true, scale: -share, keep: share }
        )
      }
      for (const { offset, length } of rest) e.push({ type: 'fill', into: part(fresh, offset, length), value: 0 })
      sumQ.contribute(e, samples)
    }
    if (phase === 'q' && sumQ.hasResult()) {
      phase = 'done'
      for (const f of factors) {
        const shape = { rows: f.rows, inner: k, columns: f.columns, transposeB: true }
        e.push({ type: 'matmul', into: matrixOf(array, f), a: pOf(orthonormal, f), b: qOf(qs, f), ...shape })
      }
      restInto((inArray, inSums) => e.push({ type: 'copy', into: inArray, from: inSums }))
      e.push({ type: 'copy', into: tails, from: part(sums, p + restSize, tail) }, { type: 'copy', into: lastQ, from: qs })
      if (feedback) e.push({ type: 'copy', into: kept, from: fresh })
    }
  }

  return {
    round: sumP.round,
    ready: sumP.ready,
    hasResult: () => phase === 'done',
    over: () => phase === 'done' && sumP.over() && sumQ.over(),
    contribute(e, n) {
      phase = 'p'
      samples = n
      e.push({ type: 'copy', into: fresh, from: kept })
      if (samples > 0) e.push({ type: 'combine', into: fresh, from: array, alpha: samples, beta: 1 })
      for (const f of factors) {
        const [m, warm] = [matrixOf(own(), f), qOf(lastQ, f)]
        e.push(
          { type: 'fill-empty', into: warm, rows: f.columns, columns: k, seed: f.offset },
          { type: 'matmul', into: pOf(sums, f), a: m, b: warm, rows: f.rows, inner: f.columns, columns: k }
        )
      }
      restInto((inArray, inSums) => e.push({ type: 'copy', into: inSums, from: inArray }))
      e.push({ type: 'copy', into: part(sums, p + restSize, tail), from: tails })
      sumP.contribute(e, samples)
    },
    landed(id, e) {
      if (!sumP.landed(id, e) && !sumQ.landed(id, e)) return false
      advance(e)
      return true
    },
    sent: (id, e) => sumP.sent(id, e) || sumQ.sent(id, e),
    next() {
      phase = 'none'
      sumP.next()
      sumQ.next()
    }
  }
}
