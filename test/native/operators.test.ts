import t from 'tap'
import '../../training/platform/onnx-runtime.ts'
import { createRng, type Rng } from '../../common/index.ts'
import { backward } from '../../models/gradients/index.ts'
import { float } from '../../models/graph/attributes.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { prune } from '../../models/graph/prune.ts'
import { int64s, sizeOf } from '../../models/graph/tensors.ts'
import { createGraph, type Graph } from '../../models/graph/types.ts'
import { lower } from '../../models/lowering/index.ts'
import { useNativeOperators } from '../../models/native-operators.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import { avoidRacingScatters } from '../../models/serial-scatter.ts'
import { createSession, type NativeTensor, operatorLibrary } from '../../native/index.ts'
import { assertClose } from '../models/reference/check.ts'
import { between, pick } from '../models/reference/property.ts'
import { ref } from '../models/reference/tensor.ts'

const skip = operatorLibrary() === undefined && 'this machine has no fused operators'

/** Builds the forward graph. `input` declares a trained tensor of normally distributed values. */
type Build = (e: Emitter, input: (...shape: number[]) => string, rng: Rng) => string

/** Returns the graph of a case, whose outputs are its result and the gradients of a random weighted sum of that. */
function differentiated(seed: number, build: Build, fused: boolean): { graph: Graph; feeds: Record<string, NativeTensor> } {
  const rng = createRng(seed)
  const forward = createGraph('case')
  const feeds: Record<string, NativeTensor> = {}
  const input = (...shape: number[]): string => {
    const name = `input${forward.inputs.length}`
    forward.inputs.push(name)
    forward.types.set(name, { type: 'float32', shape })
    feeds[name] = { type: 'float32', dims: shape, data: Float32Array.from({ length: sizeOf(shape) }, () => rng.normal()) }
    return name
  }
  const builder = new Emitter(forward)
  const y = build(builder, input, rng)
  const trained = [...forward.inputs]
  const scalar = builder.op('ReduceSum', [builder.op('Mul', [y, input(...(builder.shape(y) as number[]))])], { keepdims: 0 })
  const { e } = lower(forward, 'g/')
  if (fused) useNativeOperators(e, trained)
  e.graph.outputs = [y, ...backward(e, scalar, trained).values()].map((name, i) => e.op('Identity', [name], {}, `output${i}`))
  prune(e.graph)
  return { graph: e.graph, feeds }
}

function run(graph: Graph, feeds: Record<string, NativeTensor>, threads = 1): NativeTensor[] {
  const results = createSession(encodeGraph(graph), threads)!.run(feeds, Object.fromEntries(graph.outputs.map(name => [name, null])))
  return graph.outputs.map(name => results[name]!)
}

const bits = (tensors: NativeTensor[]) => Buffer.concat(tensors.map(({ data }) => new Uint8Array((data as Float32Array).buffer)))
const fusedOperators = (graph: Graph) => [...new Set(graph.nodes.flatMap(node => (node.domain === 'gradmesh' ? node.op : [])))].sort()

/** Compares fused operators with ONNX Runtime's own operators and the portable gradient rules, on random cases. */
function compare(operators: string[], cases: number, build: Build, what = operators.join(', ') || 'no operator'): void {
  t.test(`${what}: the results equal those of the portable graph, and threads change no bit`, { skip }, async t => {
    for (let seed = 1; seed <= cases; seed++) {
      const { graph, feeds } = differentiated(seed, build, true)
      const [actual, expected] = [run(graph, feeds), run(differentiated(seed, build, false).graph, feeds)]
      const values = ({ dims, data }: NativeTensor) => ref([...dims], Float64Array.from(data as Float32Array))
      if (fusedOperators(graph).join() !== operators.join()) t.fail(`seed ${seed} has the operators ${fusedOperators(graph)}`)
      for (const [i, tensor] of expected.entries()) assertClose(`seed ${seed}, output ${i}`, values(actual[i]!), values(tensor), 1e-5)
      if (seed === 1) t.ok(bits(run(graph, feeds, 2)).equals(bits(actual)))
    }
  })
}

function window(rng: Rng, strided: boolean) {
  const kernel = [between(rng, 2, 5), between(rng, 1, 3)]
  const pads = strided ? [...kernel, ...kernel].map(size => rng.int(size)) : [...kernel.map(k => k >> 1), ...kernel.map(k => (k - 1) >> 1)]
  const strides = kernel.map(() => (strided ? between(rng, 1, 3) : 1))
  return { image: kernel.map(size => size + rng.int(14)), attributes: { kernel_shape: kernel, pads, strides } }
}

compare(['Conv', 'ConvWeightGradient'], 16, (e, input, rng) => {
  const { image, attributes } = window(rng, rng.int(2) === 0)
  const [channels, outputs] = [pick(rng, [1, 3, 8, 13, 16, 35]), pick(rng, [8, 11, 16, 20, 32, 50])]
  const operands = [input(pick(rng, [1, 3]), channels, ...image), input(outputs, channels, ...attributes.kernel_shape), input(outputs)]
  return e.op('Conv', operands.slice(0, between(rng, 2, 3)), attributes)
})

compare(['MaxPool', 'MaxPoolGradient', 'ReluGradient'], 10, (e, input, rng) => {
  const { image, attributes } = window(rng, true)
  // Rounding makes ties, whose gradient goes to the first maximum.
  const x = input(between(rng, 1, 3), between(rng, 1, 9), ...image)
  const coarse = e.op('Add', [e.op('Round', [x]), e.op('Mul', [e.op('Relu', [x]), e.scalar(1e-20)])])
  return e.op('MaxPool', [e.op('Add', [coarse, input(1)])], { ...attributes, ceil_mode: rng.int(2) })
})

compare(['BatchNorm', 'BatchNormGradient'], 4, (e, input, rng) => {
  const channels = between(rng, 1, 5)
  const x = e.op('Add', [input(between(rng, 1, 4), channels, between(rng, 4, 12), between(rng, 4, 12)), e.scalar(3)])
  const statistic = () => e.constant({ type: 'float32', shape: [channels], data: new Float32Array(channels).fill(1) })
  return e.op('BatchNormalization', [x, input(channels), input(channels), statistic(), statistic()], { epsilon: float(0.01) })
})

compare(['LayerNorm', 'LayerNormGradient'], 5, (e, input, rng) => {
  const length = pick(rng, [5, 16, 48, 77])
  const operands = [input(between(rng, 1, 3), between(rng, 1, 250), length), input(length), input(length)]
  return e.op('LayerNormalization', operands.slice(0, between(rng, 2, 3)), { epsilon: float(0.01) })
})

for (const approximate of ['none', 'tanh']) {
  const gelu: Build = (e, input) => e.op('Gelu', [e.op('Mul', [input(3, 5471), e.scalar(4)])], { approximate })
  compare(['Gelu', 'GeluGradient'], 1, gelu, `Gelu with the approximation ${approximate}`)
}

/** GELU as arithmetic, with the given factor in place of 1/2. */
function writtenGelu(tanh: boolean, half: number): Build {
  return (e, input) => {
    const x = input(4, 50)
    const times = (name: string, factor: number) => e.op('Mul', [name, e.scalar(factor)])
    const cubic = () => times(e.op('Add', [x, times(e.op('Pow', [x, e.scalar(3)]), 0.044715)]), Math.sqrt(2 / Math.PI))
    const curve = tanh ? e.op('Tanh', [cubic()]) : e.op('Erf', [e.op('Div', [x, e.scalar(Math.SQRT2)])])
    const gate = e.op('Add', [curve, e.scalar(1)])
    return tanh ? e.op('Mul', [times(x, half), gate]) : times(e.op('Mul', [x, gate]), half)
  }
}
for (const tanh of [false, true]) {
  compare(['Gelu', 'GeluGradient'], 1, writtenGelu(tanh, 0.5), `GELU written with ${tanh ? 'Tanh' : 'Erf'}`)
  compare([], 1, writtenGelu(tanh, 0.501), 'arithmetic that only resembles GELU stays unfused')
}

const embedding: Build = (e, input, rng) => {
  const indices = Array.from({ length: 60 }, () => between(rng, -7, 6) * 100)
  return e.op('Gather', [input(700, 5, 9), e.constant(int64s(indices, [4, 15]))])
}
compare(['GatherGradient'], 1, embedding)

function attention(trainedMask: boolean): Build {
  return (e, input, rng) => {
    const [queries, keys, size] = [pick(rng, [1, 7, 100]), pick(rng, [3, 16, 41]), pick(rng, [4, 16, 21])]
    const q = e.op('Mul', [e.scalar(0.5), input(2, 3, queries, size)])
    const k = rng.int(2) === 0 ? input(2, 3, size, keys) : e.op('Transpose', [input(2, 3, keys, size)], { perm: [0, 1, 3, 2] })
    let scores = e.op('Div', [e.op('MatMul', [q, k]), e.scalar(2)])
    const shape = pick(rng, [[], [queries, keys], [2, 1, 1, keys], [3, queries, keys]])
    const data = Float32Array.from({ length: sizeOf(shape) }, (_, i) => (i % keys > 0 && rng.int(3) === 0 ? -Infinity : rng.normal()))
    if (trainedMask) scores = e.op('Add', [scores, input(queries, keys)])
    else if (shape.length > 0) scores = e.op('Add', [scores, e.constant({ type: 'float32', shape, data })])
    return e.op('MatMul', [e.op('Softmax', [scores], { axis: -1 }), input(2, 3, keys, pick(rng, [5, 32]))])
  }
}
compare(['Attention', 'AttentionGradient'], 10, attention(false))
compare([], 1, attention(true), 'attention with a trained bias stays unfused')

t.test('a query whose keys are all masked gives zeros if the model guards against NaN', { skip }, async t => {
  const build: Build = (e, input) => {
    const mask = e.constant({ type: 'float32', shape: [2, 3], data: Float32Array.of(0, 0, 0, -Infinity, -Infinity, -Infinity) })
    const weights = e.op('Softmax', [e.op('Add', [e.op('MatMul', [input(1, 2, 4), input(1, 4, 3)]), mask])])
    return e.op('MatMul', [e.op('Where', [e.op('IsNaN', [weights]), e.scalar(0), weights]), input(1, 3, 2)])
  }
  const { graph, feeds } = differentiated(1, build, true)
  const results = run(graph, feeds).map(({ data }) => [...(data as Float32Array)])
  t.same(fusedOperators(graph), ['Attention', 'AttentionGradient'])
  t.same(
    results[0]!.map(value => value === 0),
    [false, false, true, true]
  )
  t.ok(results.flat().every(Number.isFinite))
})

t.test('a fused operator reports inputs that do not fit instead of reading past them', { skip }, async t => {
  const { graph, feeds } = differentiated(1, (e, input) => e.op('LayerNormalization', [input(2, 8), input(8)]), true)
  graph.types.set('input1', { type: 'float32', shape: ['length'] })
  t.throws(() => run(graph, { ...feeds, input1: { type: 'float32', dims: [3], data: new Float32Array(3) } }), /does not match/)
})

t.test('the scatters that are safe with several threads give the bits of one thread', { skip }, async t => {
  const pairs: Build = (e, input, rng) => {
    const indices = Array.from({ length: 80 }, () => between(rng, -3, 2))
    return e.op('GatherND', [input(3, 4, 5), e.constant(int64s(indices, [4, 10, 2]))])
  }
  for (const build of [embedding, pairs]) {
    const { graph, feeds } = differentiated(1, build, false)
    const expected = bits(run(graph, feeds))
    t.ok(graph.nodes.some(node => node.op === 'ScatterND'))
    avoidRacingScatters(graph)
    t.notOk(graph.nodes.some(node => node.op === 'ScatterND'))
    t.ok(bits(run(graph, feeds, 2)).equals(expected))
  }
})
