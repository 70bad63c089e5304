import { type Apply, formulaModel, type SplitVector, type ValueType } from '../../../models/index.ts'
import type { NativeTensor } from '../../../native/index.ts'
import type { Device, DeviceSession, Formula } from './device.ts'

/** One use of an elementwise formula on float32 vectors of one length. An output named `x'` replaces the values of the vector `x`. */
export interface Call {
  formula: Formula
  vectors: Record<string, NativeTensor>
  scalars: Record<string, number>
}

/** Up to this many floats, launching a kernel takes longer than copying a tensor, so tensors of one size are joined. */
const MAX_JOINED_SIZE = 2 ** 16
/** CUDA joins and splits up to this many tensors of one size without uploading a table of them. */
const MAX_JOINED_TENSORS = 32

/** The session for a list of calls. */
interface Batch extends DeviceSession {
  /** The input that takes each scalar of the calls, in order. Scalars share an input for as long as they have always been equal. */
  slots: number[]
  /** The outputs that cannot be written over the vector that they replace. */
  separate: Set<string>
}

const sizeOf = ({ vectors }: Call): number => Object.values(vectors)[0].dims[0]
const vectorType = (size: number): ValueType => ({ type: 'float32', shape: [size] })

/**
 * Computes with many tensors in one run of one session. Every run waits for the device, so a run per tensor would leave a GPU idle for most
 * of an update. A session is built on first use for each list of formulas and sizes.
 */
export class FormulaBatches {
  readonly #device: Device
  /** WebGPU limits the number of buffers per kernel, and lets no kernel read the buffer that it writes. */
  readonly #isWebGpu: boolean
  readonly #formulas = new Map<Formula, number>()
  readonly #updates = new Map<string, Batch>()
  readonly #sums = new Map<string, DeviceSession>()

  constructor(device: Device, provider: string) {
    this.#device = device
    this.#isWebGpu = provider === 'webgpu'
  }

  /** Updates the vectors of the calls. A vector that one call replaces must not occur in another one. */
  update(calls: Call[]): void {
    if (calls.length === 0) return
    const batch = this.#batchFor(calls)
    const feeds: Record<string, NativeTensor> = {}
    for (const [i, { vectors }] of calls.entries()) for (const name in vectors) feeds[`${i}/${name}`] = vectors[name]
    const values = Float32Array.from(calls.flatMap(({ scalars }) => Object.values(scalars)))
    for (const [i, slot] of batch.slots.entries()) feeds[`scalar${slot}`] ??= { type: 'float32', dims: [], data: values.subarray(i, i + 1) }
    const replaced = (output: string) => feeds[output.slice(0, -1)]
    const fetches: Record<string, NativeTensor> = {}
    for (const name of batch.session.outputNames) {
      fetches[name] = batch.separate.has(name) ? this.#device.allocate(replaced(name).dims) : replaced(name)
    }
    this.#device.run(batch, feeds, fetches)
    for (const name of batch.separate) {
      this.#device.release(replaced(name))
      replaced(name).data = fetches[name].data
    }
  }

  /** Sums the squares of all tensors in float32, and downloads only the result. */
  sumSquares(tensors: NativeTensor[]): number {
    return tensors.length === 0 ? 0 : this.#squares(tensors, true)[0]
  }

  /** Returns the sum of the squares of each tensor. */
  sumSquaresOfEach(tensors: NativeTensor[]): Float32Array {
    return this.#squares(tensors, false)
  }

  #squares(tensors: NativeTensor[], together: boolean): Float32Array {
    const sizes = tensors.map(({ dims }) => dims[0])
    const key = `${together} ${sizes}`
    if (!this.#sums.has(key)) {
      const groups = together ? this.#groups(sizes, () => '') : sizes.map((_, i) => [i])
      const { model } = formulaModel(Object.fromEntries(sizes.map((size, i) => [`x${i}`, vectorType(size)])), apply => {
        const vectors = groups.map(group => join(apply, ...group.map(i => `x${i}`)))
        const sums = join(apply, ...vectors.map(x => apply('ReduceSumSquare', [x])))
        return { sums: together ? apply('ReduceSum', [sums]) : sums }
      })
      this.#sums.set(key, this.#device.open(model, 1))
    }
    const data = new Float32Array(together ? 1 : tensors.length)
    const feeds = Object.fromEntries(tensors.map((tensor, i) => [`x${i}`, tensor]))
    this.#device.run(this.#sums.get(key)!, feeds, { sums: { type: 'float32', dims: [data.length], data } })
    return data
  }

  #batchFor(calls: Call[]): Batch {
    const key = calls.map(call => `${this.#kindOf(call)} ${sizeOf(call)}`).join()
    const known = this.#updates.get(key)
    // Slots are only ever divided, so values that are equal by chance cannot cause new sessions without end.
    const numbers = new Map<string, number>()
    const scalars = calls.flatMap(call => Object.entries(call.scalars))
    const slots = scalars.map(([name, value], i) => numberOf(numbers, `${known?.slots[i]} ${name} ${value}`))
    if (known?.slots.every((slot, i) => slot === slots[i])) return known
    const batch = this.#compile(calls, slots)
    this.#updates.set(key, batch)
    return batch
  }

  #kindOf({ formula, vectors, scalars }: Call): string {
    return `${numberOf(this.#formulas, formula)} ${Object.keys(vectors)} ${Object.keys(scalars)}`
  }

  #compile(calls: Call[], slots: number[]): Batch {
    const inputs: Record<string, ValueType> = {}
    for (const [i, call] of calls.entries()) for (const name in call.vectors) inputs[`${i}/${name}`] = vectorType(sizeOf(call))
    for (const slot of slots) inputs[`scalar${slot}`] = { type: 'float32', shape: [] }
    let next = 0
    const scalars = calls.map(call => Object.fromEntries(Object.keys(call.scalars).map(name => [name, `scalar${slots[next++]}`])))
    const groups = this.#groups(calls.map(sizeOf), i => `${this.#kindOf(calls[i])} ${Object.values(scalars[i])}`)
    const { model, outputs, isLastUse, readsDirectly } = formulaModel(inputs, (apply, split) =>
      Object.fromEntries(groups.flatMap(group => emitGroup(apply, split, group, calls[group[0]], scalars[group[0]])))
    )
    const separate = Object.keys(outputs).filter(output => {
      const input = output.slice(0, -1)
      return !isLastUse(input, output) || (this.#isWebGpu && readsDirectly(input, output))
    })
    return { ...this.#device.open(model, 1), slots, separate: new Set(separate) }
  }

  /** Divides the indices of tensors into the groups that are joined. Those of a group have the same size and kind. */
  #groups(sizes: number[], kindOf: (index: number) => string): number[][] {
    const groups: number[][] = []
    const open = new Map<string, number[]>()
    for (const [i, size] of sizes.entries()) {
      const key = `${size} ${kindOf(i)}`
      const limit = this.#isWebGpu || size > MAX_JOINED_SIZE ? 1 : MAX_JOINED_TENSORS
      const group = open.get(key)
      if (group !== undefined && group.length < limit) group.push(i)
      else {
        groups.push([i])
        open.set(key, groups.at(-1)!)
      }
    }
    return groups
  }
}

/** Applies a formula to the joined vectors of a group of calls, and returns each call's outputs with their names. */
function emitGroup(apply: Apply, split: SplitVector, group: number[], call: Call, scalars: Record<string, string>): string[][] {
  const vectors = Object.keys(call.vectors).map(name => [name, join(apply, ...group.map(i => `${i}/${name}`))])
  return Object.entries(call.formula(apply, { ...Object.fromEntries(vectors), ...scalars })).flatMap(([name, value]) => {
    const parts = group.length === 1 ? [value] : split(value, group.length)
    return group.map((i, k) => [`${i}/${name}`, parts[k]])
  })
}

function join(apply: Apply, ...vectors: string[]): string {
  return vectors.length === 1 ? vectors[0] : apply('Concat', vectors, { axis: 0 })
}

/** Numbers keys in the order in which they first occur. */
function numberOf<Key>(numbers: Map<Key, number>, key: Key): number {
  if (!numbers.has(key)) numbers.set(key, numbers.size)
  return numbers.get(key)!
}
