import { hash32, InvalidParametersError } from '../../common/index.ts'
import { describe, floatAttribute } from '../graph/attributes.ts'
import { isStatic } from '../graph/dims.ts'
import type { Emitter } from '../graph/emitter.ts'
import { int64s } from '../graph/tensors.ts'
import type { GraphNode } from '../graph/types.ts'
import { typeNumbers } from '../onnx/constants.ts'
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
  if (!isStatic(before) || !isStatic(after)) return refuse('has a size that is not fixed, which a random operator needs')
  if (place !== undefined && place.inner === undefined)
    return refuse(
      'holds samples in an order that cannot be inferred from the graph; move the node before the operator that mixes the samples'
    )
  if (!graph.types.has(SAMPLES)) {
    graph.inputs.push(SAMPLES)
    graph.types.set(SAMPLES, { type: 'int32', shape: [e.shape(graph.inputs[0])[0] ?? 'N'] })
  }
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

/** Emits hashes of shape [samples, n] by repeatedly squaring and adding modulo a prime. */
function residues(e: Emitter, samples: string, n: number, key: number): string {
  const modulo = e.int(PRIME)
  const mod = (v: string) => e.op('Mod', [v, modulo])
  const round = (v: string, add: string) => mod(e.op('Add', [e.op('Mul', [v, v]), add]))
  const sample = e.op('Reshape', [e.op('Cast', [samples], { to: 7 }), e.ints([-1, 1])])
  const start = mod(e.op('Add', [e.op('Mul', [sample, e.int(48271)]), e.int(hash32(`dropout ${key}`) % PRIME)]))
  const sampleHash = round(round(start, e.int(12345)), sample)
  const elementKeys = e.constant(
    int64s(
      Array.from({ length: n }, (_, i) => (hash32(`${i}`, key) & 0x1ffffff) + 1),
      [1, n]
    )
  )
  const mixed = round(mod(e.op('Mul', [sampleHash, elementKeys])), elementKeys)
  return round(round(mixed, sampleHash), elementKeys)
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
