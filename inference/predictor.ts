import { GradmeshError, InvalidParametersError } from '../common/index.ts'
import * as ort from '../training/platform/onnx-runtime.ts'
import { DATA_FILE, OnnxModel, type TableLookup } from './onnx-model.ts'
import { ARRAY_TYPES, isElementType } from './serving/tensors.ts'
import type { InputTensor, OutputTensor, TensorInfo } from './types.ts'

export interface PredictorOptions {
  /** The layers whose outputs {@link Predictor.run} returns, by these names. @default none, and it returns the model's outputs */
  layers?: string[]
  /** The outputs of the model that {@link Predictor.run} returns if no layers are given. @default all */
  outputs?: string[]
  /** Whether to remove a final softmax or sigmoid, so that the model's scores are logits. @default false */
  logits?: boolean
  /** The ONNX Runtime execution provider: `cpu`, `cuda` or `webgpu`. @default cpu */
  provider?: string
  /** The number of threads that compute one batch. @default 1 */
  threads?: number
  signal?: AbortSignal
}

/**
 * Runs a trained model in this process. A batch blocks the calling thread while it is computed.
 *
 * @example
 * const predictor = await Predictor.load('runs/lenet/model.onnx', { layers: ['ip1'] })
 * const { ip1 } = await predictor.run({ data: { data: new Float32Array(2 * 784), shape: [2, 1, 28, 28] } })
 * await predictor.close()
 */
export class Predictor {
  /** The model's inputs, outputs and metadata. */
  readonly model: OnnxModel
  readonly #session: ort.InferenceSession
  /** The value in the graph for each name in a result. */
  readonly #fetched: [name: string, value: string][]
  readonly #lookups: TableLookup[]

  private constructor(model: OnnxModel, session: ort.InferenceSession, fetched: [string, string][]) {
    this.model = model
    this.#session = session
    this.#fetched = fetched
    this.#lookups = model.lookups()
  }

  /**
   * @param source - the path or the bytes of an ONNX file, or a model that has been read
   * @throws InvalidParametersError or MalformedError if the model is invalid or lacks one of the layers
   */
  static async load(source: string | Uint8Array | OnnxModel, options: PredictorOptions = {}): Promise<Predictor> {
    const { layers, logits = false, provider = 'cpu', threads = 1, signal } = options
    const read = typeof source === 'string' ? await OnnxModel.read(source, { signal }) : source
    const model = read instanceof OnnxModel ? read : new OnnxModel(read)
    const fetched =
      layers?.map((name): [string, string] => [name, model.layerValue(name)]) ??
      (options.outputs ?? model.outputs.map(({ name }) => name)).map(name => [name, name])
    try {
      const bytes = model.edited({ values: fetched.map(([, value]) => value), logits })
      // ONNX Runtime's ScatterND loses updates to a repeated index if several threads run it.
      const races = threads > 1 && Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).includes('ScatterND')
      const session = await ort.InferenceSession.create(bytes, {
        executionProviders: [provider],
        intraOpNumThreads: races ? 1 : threads,
        interOpNumThreads: 1,
        ...(model.data && { externalData: [{ path: DATA_FILE, data: model.data }] }),
        // Errors are thrown, so ONNX Runtime does not need to print them too.
        logSeverityLevel: 4
      })
      return new Predictor(model, session, fetched as [string, string][])
    } catch (cause) {
      throw runtimeError(`ONNX Runtime cannot load ${model.name}`, cause, provider !== 'cpu')
    }
  }

  /**
   * Computes one batch of any size, even if the model's batch size is fixed. Values are converted to the types of the model's inputs.
   *
   * @throws InvalidParametersError if an input is missing or has the wrong shape, or if an operator rejects its values
   */
  async run(inputs: Record<string, InputTensor>): Promise<Record<string, OutputTensor>> {
    const feeds = this.model.inputs.map(input => [input.name, converted(input, inputs[input.name])] as const)
    for (const lookup of this.#lookups) checkIds(this.model.name, lookup, inputs[lookup.input]!)
    const count = feeds[0]![1].dims[0] ?? 1
    const fixed = this.model.inputs[0]!.shape[0] ?? -1
    if (fixed === -1 || fixed === count) return await this.#run(Object.fromEntries(feeds))
    const results: Record<string, OutputTensor>[] = []
    for (let start = 0; start < count; start += fixed) {
      results.push(await this.#run(Object.fromEntries(feeds.map(([name, tensor]) => [name, rowsOf(tensor, start, fixed)]))))
    }
    const batchesOf = (name: string) => results.map(result => result[name]!)
    return Object.fromEntries(this.#fetched.map(([name]) => [name, concatenate(batchesOf(name), count)]))
  }

  async close(): Promise<void> {
    await this.#session.release()
  }

  async #run(feeds: Record<string, ort.Tensor>): Promise<Record<string, OutputTensor>> {
    try {
      const outputs = await this.#session.run(feeds, [...new Set(this.#fetched.map(([, value]) => value))], { logSeverityLevel: 4 })
      const plain = ({ type, data, dims }: ort.Tensor): OutputTensor => ({ type, data: data as Float32Array, shape: [...dims] })
      return Object.fromEntries(this.#fetched.map(([name, value]) => [name, plain(outputs[value]!)]))
    } catch (cause) {
      throw runtimeError(`${this.model.name} cannot compute this batch`, cause, false)
    }
  }
}

/** Blames the input for an error of ONNX Runtime, unless the device may be at fault. */
function runtimeError(what: string, cause: unknown, mayBeDevice: boolean): GradmeshError {
  const reason = (cause instanceof Error ? cause.message : String(cause)).replace(/\s+/g, ' ').slice(0, 600)
  const isDevice = mayBeDevice || /alloc|out of memory|CUDA|CUBLAS|CUDNN/i.test(reason)
  return new (isDevice ? GradmeshError : InvalidParametersError)(`${what}: ${reason}`, { cause })
}

/** ONNX Runtime rejects an id that is out of range only on a CPU. On a GPU it reads zeros or another row, and predicts from that. */
function checkIds(model: string, { input, node, entries }: TableLookup, { data }: InputTensor): void {
  for (let i = 0; i < data.length; i++) {
    // A negative index counts from the end.
    const id = Math.trunc(Number(data[i]))
    if (id >= -entries && id < entries) continue
    throw new InvalidParametersError(
      `${model} cannot compute this batch: the input '${input}' has the id ${id}, which is out of range for the ${entries} entries of ` +
        `the table in Gather node '${node}'; use the tokenizer or the vocabulary that the model was trained with`
    )
  }
}

function converted({ name, type, shape: wanted }: TensorInfo, given: InputTensor | undefined): ort.Tensor {
  if (given === undefined) throw new InvalidParametersError(`the model's input '${name}' is missing`)
  const { data, shape } = given
  const fits = shape.length === wanted.length && wanted.every((size, axis) => axis === 0 || size === -1 || size === shape[axis])
  if (!fits && wanted.length > 0) {
    throw new InvalidParametersError(`the model's input '${name}' takes the shape [${wanted.join(', ')}], not [${shape.join(', ')}]`)
  }
  if (shape[0] === 0 || shape.reduce((a, b) => a * b, 1) !== data.length) {
    throw new InvalidParametersError(`the input '${name}' has ${data.length} values, which is not a batch of [${shape.join(', ')}]`)
  }
  const values = data as ArrayLike<number>
  if (type === 'int64') {
    const integers = data instanceof BigInt64Array ? data : BigInt64Array.from(values, value => BigInt(Math.trunc(Number(value))))
    return new ort.Tensor(type, integers, shape)
  }
  if (!isElementType(type)) throw new InvalidParametersError(`the model's input '${name}' has the unsupported type ${type}`)
  const array = ARRAY_TYPES[type] as Float32ArrayConstructor
  const typed = data instanceof array ? data : typeof data[0] === 'bigint' ? array.from(values, Number) : new array(values)
  return new ort.Tensor(type as 'float32', typed, shape)
}

/** Returns `count` rows of a tensor. Rows beyond its end are zeros. */
function rowsOf({ type, data, dims }: ort.Tensor, start: number, count: number): ort.Tensor {
  const size = data.length / dims[0]!
  const rows = new (data.constructor as Float32ArrayConstructor)(count * size)
  rows.set((data as Float32Array).subarray(start * size, (start + count) * size))
  return new ort.Tensor(type as 'float32', rows, [count, ...dims.slice(1)])
}

/** Concatenates batches of equal shape, and keeps the first `count` rows. */
function concatenate(batches: OutputTensor[], count: number): OutputTensor {
  const { type, data: first, shape } = batches[0]!
  const data = new (first.constructor as Float32ArrayConstructor)(first.length * batches.length)
  for (const [i, batch] of batches.entries()) data.set(batch.data as Float32Array, i * first.length)
  return { type, data: data.subarray(0, (count * first.length) / (shape[0] ?? 1)), shape: [count, ...shape.slice(1)] }
}
