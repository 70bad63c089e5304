import type { DataType, Tensor } from '../../../models/graph/types.ts'

/** A tensor of the reference evaluator: every element type is held as float64, booleans as 0 and 1. */
export interface Ref {
  shape: number[]
  data: Float64Array
}

export function ref(shape: number[], data: ArrayLike<number> = new Float64Array(size(shape))): Ref {
  return { shape, data: data instanceof Float64Array ? data : Float64Array.from(data) }
}

export function size(shape: readonly number[]): number {
  return shape.reduce((a, b) => a * b, 1)
}

export function fromTensor(t: Tensor): Ref {
  return ref(t.shape, Float64Array.from(t.data as ArrayLike<any>, Number))
}

export function strides(shape: readonly number[]): number[] {
  const s = new Array(shape.length).fill(1)
  for (let i = shape.length - 2; i >= 0; i--) s[i] = s[i + 1] * shape[i + 1]
  return s
}

/** Calls `visit` with every index of `shape` in row-major order; the array is reused. */
export function forEachIndex(shape: readonly number[], visit: (index: number[], flat: number) => void): void {
  const index = new Array(shape.length).fill(0)
  const n = size(shape)
  for (let flat = 0; flat < n; flat++) {
    visit(index, flat)
    for (let d = shape.length - 1; d >= 0; d--) {
      if (++index[d] < shape[d]) break
      index[d] = 0
    }
  }
}

export function offset(index: readonly number[], s: readonly number[]): number {
  let at = 0
  for (let i = 0; i < index.length; i++) at += index[i] * s[i]
  return at
}

export function broadcastShapes(...shapes: number[][]): number[] {
  const rank = Math.max(0, ...shapes.map(s => s.length))
  return Array.from({ length: rank }, (_, i) => {
    let d = 1
    for (const s of shapes) {
      const v = s[i - rank + s.length] ?? 1
      if (v !== 1) {
        if (d !== 1 && d !== v) throw new Error(`shapes do not broadcast: ${JSON.stringify(shapes)}`)
        d = v
      }
    }
    return d
  })
}

/** An element-wise function with numpy's broadcasting. */
export function zip(f: (...values: number[]) => number, ...inputs: Ref[]): Ref {
  const shape = broadcastShapes(...inputs.map(i => i.shape))
  const out = ref(shape)
  const all = inputs.map(input => broadcast(input, shape))
  const [a, b] = all
  const { data } = out
  // Building argument lists would take most of the tests' time.
  if (all.length === 1) for (let i = 0; i < data.length; i++) data[i] = f(a[i])
  else if (all.length === 2) for (let i = 0; i < data.length; i++) data[i] = f(a[i], b[i])
  else for (let i = 0; i < data.length; i++) data[i] = f(...all.map(values => values[i]))
  return out
}

function broadcast(x: Ref, shape: number[]): Float64Array {
  if (x.data.length === size(shape)) return x.data
  const s = strides(x.shape)
  const lead = shape.length - x.shape.length
  const steps = shape.map((_, i) => (i < lead || x.shape[i - lead] === 1 ? 0 : s[i - lead]))
  return strided(x, shape, steps).data
}

/** The tensor of `shape` whose element at an index is that of `x` at `offset(index, steps)`. */
function strided(x: Ref, shape: number[], steps: number[]): Ref {
  const out = ref(shape)
  const [length, step] = [shape.at(-1) ?? 1, steps.at(-1) ?? 0]
  forEachIndex(shape.slice(0, -1), (index, row) => {
    const first = offset(index, steps)
    for (let i = 0; i < length; i++) out.data[row * length + i] = x.data[first + i * step]
  })
  return out
}

export function map(f: (x: number) => number, x: Ref): Ref {
  return ref(x.shape, x.data.map(f))
}

export function transpose(x: Ref, perm: number[]): Ref {
  const s = strides(x.shape)
  const shape = perm.map(p => x.shape[p])
  const steps = perm.map(p => s[p])
  return strided(x, shape, steps)
}

export const integer: ReadonlySet<DataType> = new Set(['int8', 'int16', 'int32', 'int64', 'uint8', 'uint16', 'uint32', 'uint64'])
