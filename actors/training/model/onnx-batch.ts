import { createRng, InvalidParametersError } from '../../../common/index.ts'
import { type DataType, encodeGraph, type Graph } from '../../../models/index.ts'

/** The number of intermediate values that are compared besides the outputs. A new model's outputs may be zero for every input. */
const MAX_PROBES = 32
/** The largest accepted difference, as a share of the largest magnitude in the value. */
const TOLERANCE = 1e-3

const ARRAYS = {
  float32: Float32Array,
  float64: Float64Array,
  int32: Int32Array,
  int64: BigInt64Array,
  uint8: Uint8Array,
  bool: Uint8Array
}
type Values = Record<string, ArrayLike<number | bigint>>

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
  // The model is rejected for such inputs when it is matched with the data.
  if (opened.inputs.some(input => !(opened.types.get(input)!.type in ARRAYS))) return
  const batches = Array.from({ length: total / exported }, (_, i) => Array.from({ length: exported }, (_, k) => i * exported + k))
  // The last samples, in reverse, sit at other positions than they did in the exported batches.
  const samples = Array.from({ length: count }, (_, i) => total - 1 - i)
  const expected = await run(fixed, probes, batches, opened)
  const refuse = (why: string, cause?: unknown): never => {
    const advice = 'export it with a dynamic batch dimension, as gradmesh.export(model, example, path) does'
    throw new InvalidParametersError(`${name} works only for a batch of ${exported}: ${why}; ${advice}`, { cause })
  }
  const [found] = await run(opened, probes, [samples], opened).catch(error =>
    refuse(`a batch of ${count} fails (${firstLine(error)})`, error)
  )
  for (const probe of probes) {
    const size = found![probe]!.length / count
    let [largest, difference] = [0, 0]
    for (const [position, sample] of samples.entries()) {
      const wanted = expected[Math.floor(sample / exported)]![probe]!
      for (let i = 0; i < size; i++) {
        const [a, b] = [Number(wanted[(sample % exported) * size + i]), Number(found![probe]![position * size + i])]
        if (!Number.isFinite(a)) continue
        largest = Math.max(largest, Math.abs(a))
        difference = Math.max(difference, Math.abs(a - b))
      }
    }
    if (!(difference <= TOLERANCE * largest)) refuse(`in a batch of ${count}, its value '${probe}' differs by ${difference.toPrecision(2)}`)
  }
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
  const { InferenceSession, Tensor } = await import('../onnx-runtime.ts')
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
        const batched = typeof shape[0] === 'string'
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
