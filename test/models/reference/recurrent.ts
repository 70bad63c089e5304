import type { Call, Operator } from './node.ts'
import { type Ref, ref } from './tensor.ts'

const sigmoid = (x: number) => 1 / (1 + Math.exp(-x))

/** One direction's part of W, R and B, by gate and unit. */
interface Weights {
  /** w·x + b of gate `g`, unit `k`. */
  input: (x: ArrayLike<number>, g: number, k: number) => number
  /** r·h + b likewise. */
  recurrent: (h: ArrayLike<number>, g: number, k: number) => number
}

function weights(c: Call, direction: number, gates: number): Weights {
  const [, w, r, b] = c.x as Ref[]
  const [, , width] = w.shape
  const [, rows, hidden] = r.shape
  const line = (m: Ref, row: number, size: number, by: ArrayLike<number>, bias: number) => {
    let sum = b === undefined ? 0 : b.data[direction * 2 * rows + bias]
    for (let i = 0; i < size; i++) sum += m.data[(direction * rows + row) * size + i] * by[i]
    return sum
  }
  return {
    input: (x, g, k) => line(w, g * hidden + k, width, x, g * hidden + k),
    recurrent: (h, g, k) => line(r, g * hidden + k, hidden, h, (gates + g) * hidden + k)
  }
}

/** ONNX's gates are in the order input, output, forget, cell. */
function lstm(_c: Call, { input, recurrent }: Weights, x: Float64Array, [h, cell]: Float64Array[]): Float64Array[] {
  const gate = (g: number, k: number) => input(x, g, k) + recurrent(h, g, k)
  const next = cell.map((old, k) => sigmoid(gate(2, k)) * old + sigmoid(gate(0, k)) * Math.tanh(gate(3, k)))
  return [next.map((v, k) => sigmoid(gate(1, k)) * Math.tanh(v)), next]
}

/** ONNX's gates are in the order update, reset, hidden. */
function gru(c: Call, { input, recurrent }: Weights, x: Float64Array, [h]: Float64Array[]): Float64Array[] {
  const z = h.map((_, k) => sigmoid(input(x, 0, k) + recurrent(h, 0, k)))
  const r = h.map((_, k) => sigmoid(input(x, 1, k) + recurrent(h, 1, k)))
  const kept = h.map((v, k) => r[k] * v)
  const after = c.int('linear_before_reset', 0) !== 0
  const inner = (k: number) => (after ? r[k] * recurrent(h, 2, k) : recurrent(kept, 2, k))
  return [h.map((v, k) => (1 - z[k]) * Math.tanh(input(x, 2, k) + inner(k)) + z[k] * v)]
}

function layer(gates: number, states: number, step: typeof lstm): Operator {
  return c => {
    const x = c.x[0]!
    const [steps, batch, width] = x.shape
    const [directions, , hidden] = c.x[2]!.shape
    const y = ref([steps, directions, batch, hidden])
    const last = Array.from({ length: states }, () => ref([directions, batch, hidden]))
    for (let d = 0; d < directions; d++) {
      const own = weights(c, d, gates)
      const backwards = d === 1 || c.text('direction', 'forward') === 'reverse'
      for (let n = 0; n < batch; n++) {
        const at = (d * batch + n) * hidden
        let state: Float64Array[] = last.map((_, s) => c.x[5 + s]?.data.slice(at, at + hidden) ?? new Float64Array(hidden))
        for (let i = 0; i < steps; i++) {
          const t = backwards ? steps - 1 - i : i
          if (t >= (c.x[4]?.data[n] ?? steps)) continue
          const from = (t * batch + n) * width
          state = step(c, own, x.data.subarray(from, from + width), state)
          y.data.set(state[0], ((t * directions + d) * batch + n) * hidden)
        }
        for (const [s, value] of state.entries()) last[s].data.set(value, at)
      }
    }
    return [y, ...last]
  }
}

export const recurrent: Record<string, Operator> = { LSTM: layer(4, 2, lstm), GRU: layer(3, 1, gru) }
