import { hash32, InvalidParametersError } from '../../common/index.ts'
import { describe, floatAttribute } from '../graph/attributes.ts'
import { isStatic } from '../graph/dims.ts'
import type { Emitter } from '../graph/emitter.ts'
import { int64s } from '../graph/tensors.ts'
import type { GraphNode } from '../graph/types.ts'
import { typeNumbers } from '../onnx/constants.ts'
import type { BatchAxis } from './batch-axes.ts'
import { type Lowered, type Lowering, SAMPLES } from './types.ts'

/** The largest prime below 2²⁶. The product of two residues is exact in both int64 and float64. */
export const PRIME = 67108859

/** The maximum number of elements per sample. The graph contains a constant of that size. */
const MAX_SAMPLE_ELEMENTS = 2 ** 24

/**
 * Emits pseudo-random integers, uniform in [0, PRIME), with the shape of `x`. Each is a function of the sample's seed (the `samples`
 * input), `key` and the element's index. It does not depend on the batch, the trainer, or which axis is the batch axis. A value that all
 * samples share, such as weights or positions, gets one draw per batch, using the seed of the first sample.
 */
export function randomLike({ e, getBatchAxes }: Lowered, node: GraphNode, x: string, key: number): string {
  const { graph } = e
  const shape = e.shape(x)
  const place = getBatchAxes().get(x)
  const refuse = (why: string): never => {
    throw new InvalidParametersError(`node ${describe(node)}: its value [${shape.join(', ')}] ${why}`)
  }
  const before = shape.slice(0, place?.axis ?? shape.length)
  const after = place === undefined ? [] : shape.slice(place.axis + 1)
  if (place !== undefined && place.inner === undefined)
    return refuse(
      'holds samples in an order that cannot be inferred from the graph; move the node before the operator that mixes the samples'
    )
  if (!graph.types.has(SAMPLES)) {
    graph.inputs.push(SAMPLES)
    graph.types.set(SAMPLES, { type: 'int32', shape: [e.shape(graph.inputs[0])[0] ?? 'N'] })
  }
  if (graph.inputs.some(name => !isStatic(e.shape(name).slice(1)))) return residuesOfVaryingShape(e, x, place, key)
  if (!isStatic(before) || !isStatic(after)) return refuse('has a size that is not fixed, which a random operator needs')
  const count = (sizes: number[], more = 1) => sizes.reduce((a, b) => a * b, more)
  const outer = count(before, place === undefined ? 1 : place.perSample / place.inner!)
  const perSample = count(after, outer * (place?.inner ?? 1))
  if (perSample > MAX_SAMPLE_ELEMENTS) refuse(`has more than ${MAX_SAMPLE_ELEMENTS} elements per sample`)
  const values = residues(e, place === undefined ? e.op('Slice', [SAMPLES, e.ints([0]), e.ints([1])]) : SAMPLES, perSample, key)
  const batchFirst = outer === 1 || place === undefined
  const arranged = batchFirst
    ? values
    : e.op('Transpose', [e.op('Reshape', [values, e.ints([-1, outer, perSample / outer])])], { perm: [1, 0, 2] })
  return e.op('Reshape', [arranged, e.ints(place === undefined ? before : [...before, -1, ...after])])
}

/** Emits one round of the hash, which squares and adds modulo a prime. */
function round(e: Emitter, value: string, add: string): string {
  return mod(e, e.op('Add', [e.op('Mul', [value, value]), add]))
}

function mod(e: Emitter, value: string, divisor = e.int(PRIME)): string {
  return e.op('Mod', [value, divisor])
}

/** Emits a hash of each int64 seed in `sample` and of `key`. */
function hashSamples(e: Emitter, sample: string, key: number): string {
  const start = mod(e, e.op('Add', [e.op('Mul', [sample, e.int(48271)]), e.int(hash32(`dropout ${key}`) % PRIME)]))
  return round(e, round(e, start, e.int(12345)), sample)
}

/** Emits a hash of each pair of a sample's hash and an element's key. The two are broadcast together. */
function mix(e: Emitter, sampleHash: string, elementKeys: string): string {
  const mixed = round(e, mod(e, e.op('Mul', [sampleHash, elementKeys])), elementKeys)
  return round(e, round(e, mixed, sampleHash), elementKeys)
}

/** Emits hashes of shape [samples, n]. */
function residues(e: Emitter, samples: string, n: number, key: number): string {
  const sampleHash = hashSamples(e, e.op('Reshape', [e.op('Cast', [samples], { to: 7 }), e.ints([-1, 1])]), key)
  const elementKeys = Array.from({ length: n }, (_, i) => (hash32(`${i}`, key) & 0x1ffffff) + 1)
  return mix(e, sampleHash, e.constant(int64s(elementKeys, [1, n])))
}

/**
 * Emits hashes with the shape of `x`, for a graph whose inputs vary in size. An element's key is computed from its coordinates and not from
 * its flat index, so that a sample gets the same numbers however far its batch is padded.
 */
function residuesOfVaryingShape(e: Emitter, x: string, place: BatchAxis | undefined, key: number): string {
  const rank = e.shape(x).length
  const sizeOf = (value: string, axis: number) => e.op('Gather', [e.op('Shape', [value]), e.int(axis)])
  let sample = e.int(0)
  let sum = e.int(0)
  for (let axis = 0; axis < rank; axis++) {
    const indices = e.op('Range', [e.int(0), sizeOf(x, axis), e.int(1)])
    let coordinate = e.op('Reshape', [indices, e.ints(Array.from({ length: rank }, (_, i) => (i === axis ? -1 : 1)))])
    if (axis === place?.axis) {
      // This axis holds the samples, possibly merged with another axis such as the attention heads. See BatchAxis.
      const [inner, batch] = [e.int(place.inner ?? 1), sizeOf(SAMPLES, 0)]
      const group = e.op('Div', [coordinate, inner])
      sample = mod(e, group, batch)
      coordinate = e.op('Add', [e.op('Mul', [e.op('Div', [group, batch]), inner]), mod(e, coordinate, inner)])
    }
    sum = e.op('Add', [sum, e.op('Mul', [coordinate, e.int(hash32(`axis ${axis}`, key) % PRIME)])])
  }
  const offset = (i: number) => e.int(hash32(`offset ${i}`, key) % PRIME)
  const elementKeys = round(e, round(e, mod(e, sum), offset(0)), offset(1))
  const seeds = e.op('Gather', [e.op('Cast', [SAMPLES], { to: 7 }), sample])
  return mix(e, hashSamples(e, seeds, key), elementKeys)
}

/**
 * Lowers RandomUniformLike and RandomNormalLike, as used by variational autoencoders, so that they depend on the job's seed. Normal values
 * use the method of Box & Muller 1958.
 */
export const lowerRandomLike: Lowering = (lowered, node, count) => {
  const { e } = lowered
  const { type } = e.type(node.outputs[0])
  if (type !== 'float32' && type !== 'float64') return false
  /** Uniform in (0, 1]. */
  const uniform = (key: number) => {
    const values = e.op('Cast', [randomLike(lowered, node, node.inputs[0], key)], { to: 1 })
    return e.op('Mul', [e.op('Add', [values, e.scalar(0.5)]), e.scalar(1 / PRIME)])
  }
  const affine = (y: string, slope: number, offset: number) => e.op('Add', [e.op('Mul', [y, e.scalar(slope)]), e.scalar(offset)])
  let values: string
  if (node.op === 'RandomUniformLike') {
    const [low, high] = [floatAttribute(node, 'low', 0), floatAttribute(node, 'high', 1)]
    values = affine(uniform(count), high - low, low)
  } else {
    const radius = e.op('Sqrt', [e.op('Mul', [e.op('Log', [uniform(count)]), e.scalar(-2)])])
    // A negative key cannot collide with the index of any node.
    const angle = e.op('Cos', [e.op('Mul', [uniform(-1 - count), e.scalar(2 * Math.PI)])])
    values = affine(e.op('Mul', [radius, angle]), floatAttribute(node, 'scale', 1), floatAttribute(node, 'mean', 0))
  }
  e.op('Cast', [values], { to: typeNumbers[type] }, node.outputs[0])
  return true
}
