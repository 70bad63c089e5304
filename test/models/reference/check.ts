import { createRng, type Rng } from '../../../common/index.ts'
import { blockConvolutions } from '../../../models/blocking.ts'
import { backward } from '../../../models/gradients/index.ts'
import { Emitter } from '../../../models/graph/emitter.ts'
import { prune } from '../../../models/graph/prune.ts'
import { copyGraph, createGraph, type Dim, type Graph } from '../../../models/graph/types.ts'
import { encodeGraph } from '../../../models/onnx/encode.ts'
import { keepOnGpu } from '../../../models/portable.ts'
import { InferenceSession, Tensor as OrtTensor } from '../../../training/platform/onnx-runtime.ts'
import { evaluate, slopes } from './evaluate.ts'
import { type Ref, ref } from './tensor.ts'

/** Builds part of a graph over the declared inputs, and returns the result to differentiate. */
export type Build = (e: Emitter, inputs: string[]) => string | string[]

export interface Input {
  value: Ref
  /** The shape that the graph declares, if it has symbols and so differs from the value's shape. */
  declared?: Dim[]
  /** An input that is fed but not differentiated. */
  fixed?: 'float32' | 'int32' | 'int64' | 'bool'
}

/** Returns normally distributed values, rounded to float32 so that ONNX Runtime sees the same ones. */
export function normal(rng: Rng, shape: number[], scale = 1): Ref {
  return fround(
    ref(
      shape,
      Array.from({ length: shape.reduce((a, b) => a * b, 1) }, () => scale * rng.normal())
    )
  )
}

/** Random values of either sign that are at least `gap` away from every non-differentiable point in `kinks`. */
export function awayFrom(rng: Rng, shape: number[], kinks = [0], gap = 0.05): Ref {
  const x = normal(rng, shape, 1.5)
  for (let i = 0; i < x.data.length; i++) {
    while (kinks.some(k => Math.abs(x.data[i] - k) < gap)) x.data[i] = Math.fround(1.5 * rng.normal())
  }
  return x
}

/** Shuffled values that are all at least 0.05 apart, so that no maximum is close to a tie. */
export function distinct(rng: Rng, shape: number[]): Ref {
  const n = shape.reduce((a, b) => a * b, 1)
  const values = Array.from({ length: n }, (_, i) => 0.06 * (i - n / 2) + 0.004 * rng.float())
  for (let i = n - 1; i > 0; i--) {
    const j = rng.int(i + 1)
    ;[values[i], values[j]] = [values[j], values[i]]
  }
  return fround(ref(shape, values))
}

/** Uniform in [low, high). */
export function uniform(rng: Rng, shape: number[], low: number, high: number): Ref {
  const n = shape.reduce((a, b) => a * b, 1)
  return fround(
    ref(
      shape,
      Array.from({ length: n }, () => low + (high - low) * rng.float())
    )
  )
}

export function fround(x: Ref): Ref {
  return ref(x.shape, x.data.map(Math.fround))
}

export function ints(shape: number[], values: number[]): Ref {
  return ref(shape, values)
}

const arrays = { float32: Float32Array, int32: Int32Array, int64: BigInt64Array, bool: Uint8Array } as const

function toOrt(x: Ref, type: keyof typeof arrays = 'float32'): OrtTensor {
  const data = type === 'int64' ? BigInt64Array.from(Array.from(x.data, v => BigInt(v))) : arrays[type].from(x.data as any)
  return new OrtTensor(type as 'float32', data as any, x.shape)
}

/** Runs a graph in onnxruntime. */
export async function runOrt(graph: Graph, feeds: ReadonlyMap<string, Ref>): Promise<Map<string, Ref>> {
  const session = await InferenceSession.create(encodeGraph(graph), { intraOpNumThreads: 1, logSeverityLevel: 3 })
  try {
    const given: Record<string, OrtTensor> = {}
    for (const name of session.inputNames) given[name] = toOrt(feeds.get(name)!, graph.types.get(name)!.type as keyof typeof arrays)
    const results = await session.run(given)
    const out = new Map<string, Ref>()
    for (const [name, tensor] of Object.entries(results)) {
      out.set(name, ref([...tensor.dims], Float64Array.from(tensor.data as ArrayLike<any>, Number)))
    }
    return out
  } finally {
    await session.release()
  }
}

function largest(x: Ref): number {
  return x.data.reduce((m, v) => Math.max(m, Math.abs(v)), 0)
}

/** Throws when `a` and `b` differ by more than tolerance·max(1, ‖b‖∞, scale). */
export function assertClose(what: string, a: Ref, b: Ref, tolerance: number, scale = 1): void {
  if (a.shape.join() !== b.shape.join()) throw new Error(`${what}: shape [${a.shape}] is not [${b.shape}]`)
  const bound = tolerance * Math.max(1, largest(b), scale)
  for (let i = 0; i < a.data.length; i++) {
    if (!(Math.abs(a.data[i] - b.data[i]) <= bound)) {
      throw new Error(`${what}[${i}]: ${a.data[i]} is not ${b.data[i]} (to ${bound})`)
    }
  }
}

export interface CheckOptions {
  /** The number of elements of each input to compare with finite differences. @default 24 */
  samples?: number
  /** Half the distance of the finite difference. @default 1e-5 */
  step?: number
  /** Skips the comparison with ONNX Runtime. */
  referenceOnly?: boolean
  /** Also checks the graph in ONNX Runtime's blocked layout, with this many channels per block. */
  block?: number
}

/**
 * Checks a gradient in three ways. The result of `build` is summed with random weights into a scalar and differentiated. Evaluated in
 * float64, the gradients must agree with central finite differences of the forward graph to 1e-6. In ONNX Runtime, both the CPU and the GPU
 * form of the graph must agree with the float64 result to 1e-4. Each tolerance is multiplied by max(1, ‖g‖∞).
 */
export async function checkGradient(seed: number, inputs: Input[], build: Build, options: CheckOptions = {}): Promise<void> {
  const { graph, forward, feeds, scalar, summed, gradients } = differentiated(seed, inputs, build)
  const reference = evaluate(graph, feeds)
  const rng = createRng(`${seed} elements`)
  const values = evaluate(forward, feeds)
  for (const [source, gradient] of gradients) finiteDifferences(forward, scalar, values, source, reference.get(gradient)!, rng, options)
  if (options.referenceOnly === true) return
  const ran = await runOrt(graph, feeds)
  for (const name of gradients.values()) assertClose(`onnxruntime's ${name}`, ran.get(name)!, reference.get(name)!, 1e-4)
  // The terms of the sum may cancel, but their rounding errors do not.
  const terms = Math.sqrt(summed.reduce((sum, name) => values.get(name)!.data.reduce((sum, v) => sum + v * v, sum), 0))
  assertClose("onnxruntime's scalar", ran.get(scalar)!, reference.get(scalar)!, 1e-4, terms)
  const portable = copyGraph(graph)
  keepOnGpu(portable)
  const asOnGpu = await runOrt(portable, feeds)
  for (const name of gradients.values()) assertClose(`${name} as for a GPU`, asOnGpu.get(name)!, reference.get(name)!, 1e-4)
  if (options.block === undefined) return
  const blocks = differentiated(seed, inputs, build, options.block)
  const inBlocks = await runOrt(blocks.graph, feeds)
  for (const [source, gradient] of gradients) {
    assertClose(`${source} in blocks`, inBlocks.get(blocks.gradients.get(source)!)!, reference.get(gradient)!, 1e-4)
  }
}

interface Differentiated {
  graph: Graph
  forward: Graph
  feeds: Map<string, Ref>
  scalar: string
  /** The results whose weighted sum is differentiated. */
  summed: string[]
  /** The gradient of every input that is not fixed. */
  gradients: Map<string, string>
}

function differentiated(seed: number, inputs: Input[], build: Build, block = 1): Differentiated {
  const rng = createRng(seed)
  const graph = createGraph('check')
  const feeds = new Map<string, Ref>()
  const names = inputs.map((input, i) => {
    const name = `x${i}`
    graph.inputs.push(name)
    graph.types.set(name, { type: input.fixed ?? 'float32', shape: input.declared ?? input.value.shape })
    feeds.set(name, input.value)
    return name
  })
  const e = new Emitter(graph, 't/', block)
  const made = build(e, names)
  const results = typeof made === 'string' ? [made] : made
  const parts = results.map((result, i) => {
    const shape = evaluate(graph, feeds).get(result)!.shape
    const weights = `weights${i}`
    graph.inputs.push(weights)
    graph.types.set(weights, { type: 'float32', shape: [...e.shape(result)] })
    feeds.set(weights, normal(rng, shape))
    return e.op('ReduceSum', [e.op('Mul', [result, weights])], { keepdims: 0 })
  })
  const scalar = parts.length === 1 ? parts[0] : e.op('Sum', parts)
  // Gradient rules may decompose forward nodes.
  const forward: Graph = { ...graph, nodes: graph.nodes.map(n => ({ ...n })), outputs: [scalar] }
  const sources = names.filter((_, i) => inputs[i].fixed === undefined)
  const gradients = backward(e, scalar, sources)
  for (const source of sources) if (!gradients.has(source)) throw new Error(`${source} has no gradient`)
  graph.outputs = [...new Set([scalar, ...gradients.values()])]
  prune(graph)
  blockConvolutions(graph, block)
  return { graph, forward, feeds, scalar, summed: results, gradients }
}

function finiteDifferences(
  forward: Graph,
  scalar: string,
  values: Map<string, Ref>,
  source: string,
  gradient: Ref,
  rng: Rng,
  { samples = 24, step = 1e-5 }: CheckOptions
): void {
  const x = values.get(source)!
  if (gradient.shape.join() !== x.shape.join()) throw new Error(`gradient of ${source} is [${gradient.shape}], not [${x.shape}]`)
  const at = x.data.length <= samples ? x.data.map((_, i) => i) : Float64Array.from({ length: samples }, () => rng.int(x.data.length))
  const bound = 1e-6 * Math.max(1, largest(gradient))
  const slope = slopes(forward, values, scalar, source, step)
  for (const i of at) {
    const difference = slope(i)
    if (!(Math.abs(gradient.data[i] - difference) <= bound)) {
      throw new Error(`gradient of ${source}[${i}] is ${gradient.data[i]}, finite differences give ${difference}`)
    }
  }
}
