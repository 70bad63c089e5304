import { createRng, InvalidParametersError } from '../../common/index.ts'
import { type DataType, encodeGraph, type Graph, type ReadModel, readOnnxFile } from '../../models/index.ts'
import type { ModelFile } from './source.ts'

/** Marks a job whose model keeps the batch size of its export. The submitting node decides that, so that all trainers agree. */
export const FIXED_BATCH_MARKER: ModelFile = {
  name: 'onnx-fixed-batch',
  content: new TextEncoder().encode('This job runs its model in micro-batches of the size for which the model was exported.\n')
}

export const EXPORT_ADVICE = 'export it with a dynamic batch dimension, as gradmesh.export(model, example, path) does'

/** The number of intermediate values that are compared besides the outputs. A new model's outputs may be zero for every input. */
const MAX_PROBES = 32
/** The largest accepted difference, as a share of the largest magnitude in the value. */
const TOLERANCE = 1e-3

/** Matches the operators with which a model may combine the samples of a batch on purpose. */
const COMBINING = /^(Reduce\w+|MatMul|Gemm|Einsum|CumSum|TopK|Arg(Max|Min)|\w*Normalization|(Log)?Softmax|Hardmax)$/

const ARRAYS = {
  float32: Float32Array,
  float64: Float64Array,
  int32: Int32Array,
  int64: BigInt64Array,
  uint8: Uint8Array,
  bool: Uint8Array
}
type Values = Record<string, ArrayLike<number | bigint>>

/** Returns the only batch size that a graph takes, or undefined if it takes any. */
export function fixedBatchOf({ types, inputs }: Graph): number | undefined {
  const [size] = types.get(inputs[0]!)!.shape
  return typeof size === 'number' ? size : undefined
}

/** Whether the model in the file `path` computes the right values only for the batch size of its export. */
export async function needsFixedBatch(path: string, read: ReadModel, signal?: AbortSignal): Promise<boolean> {
  const { graph, obstacleOperator } = read
  // Constant indices give every sample the mask of the first one. In a new model, that changes the values too little to be sure to notice.
  if (fixedBatchOf(graph) !== undefined || /^(Gather|Scatter)/.test(obstacleOperator ?? '')) return true
  // A model that combines its samples differs in another batch by design.
  if (obstacleOperator === undefined ? read.fixed === undefined : COMBINING.test(obstacleOperator)) return false
  const scores = graph.types.get(graph.outputs[0]!)!.shape
  if (scores.length > 1 && typeof scores[0] === 'number') return true
  const fixed = read.fixed ?? (await readOnnxFile(path, { signal, keepBatch: true })).graph
  try {
    await verifyOpenedBatch(graph, fixed, path)
    return false
  } catch (error) {
    if (error instanceof InvalidParametersError) return true
    throw error
  }
}

/**
 * Checks that a graph with a fixed batch size computes each sample by itself, so that a batch can be cut into micro-batches.
 *
 * @throws InvalidParametersError if it does not
 */
export async function verifyIndependentSamples(graph: Graph, name: string): Promise<void> {
  const size = fixedBatchOf(graph)!
  const refuse = (why: string): never => {
    throw new InvalidParametersError(`${name} works only for a batch of ${size}, and ${why}; ${EXPORT_ADVICE}`)
  }
  if (graph.states.size > 0) refuse('its batch normalization would see only that many samples')
  if (size === 1 || !canGenerateInputs(graph)) return
  const all = probesOf(graph)
  // The first dimension of an inner value may have the size of the batch by chance, so those stand in only for a model that returns a loss.
  const probes = graph.outputs.some(output => all.includes(output)) ? all.filter(probe => graph.outputs.includes(probe)) : all
  const copies = new Array<number>(size).fill(size - 1)
  const [whole, repeated] = await run(graph, probes, [[...copies.keys()], copies], graph)
  const mismatch = firstMismatch(probes, [whole!], repeated!, copies, size)
  if (mismatch !== undefined) refuse(`a sample's result depends on the rest of the batch or on its place in it: ${mismatch}`)
}

/**
 * Checks that a graph whose batch size was opened computes, for each sample of a batch of another size, what the exported graph computes.
 *
 * @param fixed - the graph with the batch size of its export
 * @param name - the model's name in error messages
 * @throws InvalidParametersError naming the first value that differs
 */
export async function verifyOpenedBatch(opened: Graph, fixed: Graph, name: string): Promise<void> {
  const exported = fixed.types.get(fixed.inputs[0]!)!.shape[0] as number
  const count = exported === 3 ? 2 : 3
  const total = Math.ceil(count / exported) * exported
  const probes = probesOf(opened)
  if (!canGenerateInputs(opened)) return
  const batches = Array.from({ length: total / exported }, (_, i) => Array.from({ length: exported }, (_, k) => i * exported + k))
  // The last samples, in reverse, sit at other positions than they did in the exported batches.
  const samples = Array.from({ length: count }, (_, i) => total - 1 - i)
  const expected = await run(fixed, probes, batches, opened)
  const refuse = (why: string, cause?: unknown): never => {
    throw new InvalidParametersError(`${name} works only for a batch of ${exported}: ${why}; ${EXPORT_ADVICE}`, { cause })
  }
  const [found] = await run(opened, probes, [samples], opened).catch(error =>
    refuse(`a batch of ${count} fails (${firstLine(error)})`, error)
  )
  const mismatch = firstMismatch(probes, expected, found!, samples, exported)
  if (mismatch !== undefined) refuse(`in a batch of ${count}, ${mismatch}`)
}

/** A model with other input types is rejected when it is matched with the data. */
function canGenerateInputs({ inputs, types }: Graph): boolean {
  return inputs.every(input => types.get(input)!.type in ARRAYS)
}

/**
 * Describes the first value that differs, if any does.
 *
 * @param expected - the values of the samples 0, 1, 2 and so on, in batches of `exported`
 * @param found - the values of one batch of `samples`
 */
function firstMismatch(probes: string[], expected: Values[], found: Values, samples: number[], exported: number): string | undefined {
  for (const probe of probes) {
    const size = found[probe]!.length / samples.length
    let [largest, difference] = [0, 0]
    for (const [position, sample] of samples.entries()) {
      const wanted = expected[Math.floor(sample / exported)]![probe]!
      for (let i = 0; i < size; i++) {
        const [a, b] = [Number(wanted[(sample % exported) * size + i]), Number(found[probe]![position * size + i])]
        if (!Number.isFinite(a)) continue
        largest = Math.max(largest, Math.abs(a))
        difference = Math.max(difference, Math.abs(a - b))
      }
    }
    if (!(difference <= TOLERANCE * largest)) return `its value '${probe}' differs by ${difference.toPrecision(2)}`
  }
  return undefined
}

const firstLine = (error: Error): string => error.message.split('\n')[0]!.slice(0, 200)

/** Chooses values that have one row per sample and do not depend on a random operator, spread over the graph. */
function probesOf({ nodes, types, inputs, outputs }: Graph): string[] {
  const batch = types.get(inputs[0]!)!.shape[0]
  const random = new Set<string>()
  for (const node of nodes)
    if (/^(Random|Bernoulli|Multinomial)/.test(node.op) || node.inputs.some(name => random.has(name)))
      for (const name of node.outputs) random.add(name)
  const fits = (name: string) => !random.has(name) && types.get(name)?.type === 'float32' && types.get(name)!.shape[0] === batch
  const inner = nodes.map(node => node.outputs[0]!).filter(name => fits(name) && !name.includes('/batch/'))
  const step = Math.ceil(inner.length / MAX_PROBES)
  return [...new Set([...inner.filter((_, i) => (inner.length - 1 - i) % step === 0), ...outputs.filter(fits)])]
}

/** Runs a graph on batches of generated samples, which are given by their numbers. */
async function run(graph: Graph, outputs: string[], batches: number[][], opened: Graph): Promise<Values[]> {
  const { InferenceSession, Tensor } = await import('../platform/onnx-runtime.ts')
  const weights = Object.fromEntries(
    [...graph.parameters.values(), ...graph.states.values()].flatMap(({ name, shape, filler }) =>
      filler.type === 'given' ? [[name, new Tensor('float32', filler.values, shape)]] : []
    )
  )
  // Without optimizations, the session does not copy the weights.
  const options = { intraOpNumThreads: 1, logSeverityLevel: 4, graphOptimizationLevel: 'disabled' } as const
  const session = await InferenceSession.create(encodeGraph({ ...graph, outputs }), options)
  try {
    const results: Values[] = []
    for (const samples of batches) {
      const feeds = graph.inputs.map(input => {
        const { type, shape } = opened.types.get(input)!
        const batched = shape.length > 0 && (typeof shape[0] === 'string' || shape[0] === fixedBatchOf(opened))
        const dims = (batched ? [samples.length, ...shape.slice(1)] : shape) as number[]
        const size = dims.slice(batched ? 1 : 0).reduce((a, b) => a * b, 1)
        const values = (batched ? samples : [0]).flatMap(sample => generate(type, size, `${input} ${sample}`))
        const data = type === 'int64' ? BigInt64Array.from(values, BigInt) : new ARRAYS[type as 'float32'](values)
        return [input, new Tensor(type as 'float32', data as Float32Array, dims)]
      })
      const tensors = await session.run({ ...weights, ...Object.fromEntries(feeds) })
      results.push(Object.fromEntries(outputs.map(name => [name, tensors[name]!.data as Float32Array])))
    }
    return results
  } finally {
    await session.release()
  }
}

/** Integers are 0 or 1, which is valid for tokens, masks and labels alike. The first is 1, so that no mask hides a whole sample. */
function generate(type: DataType, size: number, seed: string): number[] {
  const rng = createRng(seed)
  return Array.from({ length: size }, (_, i) => (type.startsWith('float') ? rng.float() : i === 0 && size > 1 ? 1 : rng.int(2)))
}
