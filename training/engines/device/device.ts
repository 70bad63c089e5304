import { invariant } from '../../../common/index.ts'
import { type Apply, formulaModel, type ValueType } from '../../../models/index.ts'
import {
  createSession,
  type DeviceMemory,
  freeDeviceMemory,
  type NativeSession,
  type NativeTensor,
  pinForCuda
} from '../../../native/index.ts'
import { nativeOptions, type SessionSettings } from '../session.ts'

/** Computes outputs from vectors of one length and from scalars. `inputs` names only those that were given. */
export type Formula = (apply: Apply, inputs: Record<string, string>) => Record<string, string>

/** The arguments of a formula by name. A number is a float32 scalar. */
export type Operands = Record<string, NativeTensor | number | undefined>

/** A session, with the names of the inputs and outputs that it reads or writes on the device. */
export interface DeviceSession {
  session: NativeSession
  onDevice: ReadonlySet<string>
}

const copy: Formula = (_, { x }) => ({ y: x! })

export const vector = (data: Float32Array): NativeTensor => ({ type: 'float32', dims: [data.length], data })
const scalar = (data: Float32Array): NativeTensor => ({ type: 'float32', dims: [], data })
const isOnHost = ({ data }: NativeTensor) => ArrayBuffer.isView(data)

function bytesOf({ type, dims }: Pick<NativeTensor, 'type' | 'dims'>): number {
  const bits = Number(/\d+/.exec(type)?.[0] ?? 8)
  return dims.reduce((a, b) => a * b, bits / 8)
}

/**
 * One device of an execution provider: its memory, its sessions, and the count of the bytes that they copy. All calls block the thread.
 *
 * Even a plain copy runs as a session, because ONNX Runtime offers no other way to copy that works with every provider.
 */
export class Device {
  readonly copied = { toDevice: 0, fromDevice: 0 }
  readonly #settings: SessionSettings
  readonly #sessions: NativeSession[] = []
  readonly #formulas = new Map<Formula, Map<string, DeviceSession & { outputs: Record<string, ValueType> }>>()
  /** Released memory by its size. Every step needs the same sizes, so only the first steps allocate. */
  readonly #pool = new Map<number, DeviceMemory[]>()
  readonly #pinned: unknown[] = []
  /** The session that all memory is allocated from. */
  readonly #allocator: NativeSession

  constructor(settings: SessionSettings) {
    this.#settings = settings
    this.#allocator = this.#compile(copy, { x: vector(new Float32Array(0)) }).session
  }

  open(model: Uint8Array, threads = this.#settings.threads): DeviceSession {
    const session = createSession(model, threads, this.#settings.provider, nativeOptions(this.#settings))
    invariant(session !== undefined, 'state is kept on a device only with the native addon')
    this.#sessions.push(session)
    return { session, onDevice: new Set(session.onDevice()) }
  }

  /** Runs a session, and returns the outputs whose fetch is null. They stay where they were computed, and must be given to {@link free}. */
  run({ session, onDevice }: DeviceSession, feeds: Record<string, NativeTensor>, fetches: Record<string, NativeTensor | null>) {
    const results = session.run(feeds, fetches, true)
    for (const name of session.inputNames) {
      const tensor = feeds[name]
      if (onDevice.has(name) === isOnHost(tensor)) this.copied[isOnHost(tensor) ? 'toDevice' : 'fromDevice'] += bytesOf(tensor)
    }
    for (const [name, tensor] of Object.entries(fetches)) {
      if (tensor === null || onDevice.has(name) !== isOnHost(tensor)) continue
      this.copied[isOnHost(tensor) ? 'fromDevice' : 'toDevice'] += bytesOf(tensor)
    }
    return results
  }

  /** Frees a tensor whose size may never be needed again. */
  free(tensor: NativeTensor): void {
    if (!isOnHost(tensor)) freeDeviceMemory(tensor.data as DeviceMemory)
  }

  /**
   * Evaluates a formula. Its outputs never share memory with its inputs, because providers do not guarantee that to work.
   *
   * @param into - the places of some outputs; the others are allocated on the device, and must be given to {@link release}
   */
  compute(formula: Formula, operands: Operands, into: Record<string, NativeTensor> = {}): Record<string, NativeTensor> {
    const compiled = this.#compile(formula, operands)
    const feeds: Record<string, NativeTensor> = {}
    for (const name of compiled.session.inputNames) {
      const operand = operands[name]!
      feeds[name] = typeof operand === 'number' ? scalar(Float32Array.of(operand)) : operand
    }
    const dims = Object.values(feeds).find(tensor => tensor.dims.length > 0)?.dims ?? []
    const fetches: Record<string, NativeTensor> = {}
    for (const [name, { type, shape }] of Object.entries(compiled.outputs)) {
      fetches[name] = into[name] ?? this.allocate(shape.length > 0 ? dims : [], type)
    }
    this.run(compiled, feeds, fetches)
    return fetches
  }

  /** Returns a tensor with undefined contents. */
  allocate(dims: readonly number[], type = 'float32'): NativeTensor {
    const bytes = bytesOf({ type, dims })
    return { type, dims, data: this.#pool.get(bytes)?.pop() ?? this.#allocator.allocate(bytes) }
  }

  /** Takes back an allocated tensor, whose memory is then reused. */
  release(tensor: NativeTensor): void {
    const bytes = bytesOf(tensor)
    if (!this.#pool.has(bytes)) this.#pool.set(bytes, [])
    this.#pool.get(bytes)!.push(tensor.data as DeviceMemory)
  }

  upload(values: Float32Array): NativeTensor {
    return this.uploadTensor(vector(values))
  }

  /** Copies a tensor of any shape and type to the device. */
  uploadTensor({ type, dims, data }: NativeTensor): NativeTensor {
    return { ...this.compute(copy, { x: { type, dims: [dims.reduce((a, b) => a * b, 1)], data } })['y']!, dims }
  }

  download(tensor: NativeTensor, into: Float32Array): void {
    this.compute(copy, { x: tensor }, { y: { ...tensor, data: into } })
  }

  /** Lets CUDA copy to and from the array directly. Other providers need no such step. */
  pin(array: Float32Array): void {
    if (this.#settings.provider !== 'cuda' || array.length === 0) return
    try {
      this.#pinned.push(array, pinForCuda(array))
    } catch (error) {
      this.warn(`${array.byteLength} bytes of host memory could not be pinned, so copies to and from the GPU are slower`, error)
    }
  }

  warn(message: string, cause: unknown): void {
    this.#settings.warn?.(`${message}: ${cause instanceof Error ? cause.message : cause}`)
  }

  /** Writes the sessions' profiles, if they were asked for. */
  close(): void {
    if (this.#settings.profile !== undefined) for (const session of this.#sessions) session.endProfiling()
  }

  #compile(formula: Formula, operands: Operands) {
    const inputs: Record<string, ValueType> = {}
    let key = ''
    for (const [name, operand] of Object.entries(operands)) {
      if (operand === undefined) continue
      const { type, dims } = typeof operand === 'number' ? { type: 'float32', dims: [] } : operand
      inputs[name] = { type: type as ValueType['type'], shape: dims.map(() => 'n') }
      key += `${name} ${type} ${dims.length},`
    }
    const variants = this.#formulas.get(formula) ?? new Map<string, DeviceSession & { outputs: Record<string, ValueType> }>()
    this.#formulas.set(formula, variants)
    let compiled = variants.get(key)
    if (compiled === undefined) {
      const { model, outputs } = formulaModel(inputs, apply => formula(apply, Object.fromEntries(Object.keys(inputs).map(x => [x, x]))))
      compiled = { ...this.open(model, 1), outputs }
      variants.set(key, compiled)
    }
    return compiled
  }
}
