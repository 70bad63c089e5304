// The gradients of the less common operators are compared with finite differences of ONNX Runtime's own forward kernels.
import { readFileSync } from 'node:fs'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { backward, differentiable } from '../../models/gradients/index.ts'
import { float } from '../../models/graph/attributes.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { prune } from '../../models/graph/prune.ts'
import { floats, int32s, int64s } from '../../models/graph/tensors.ts'
import { type Attribute, type Tensor as Constant, copyGraph, createGraph, type Dim } from '../../models/graph/types.ts'
import { lower } from '../../models/lowering/index.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import { isKnownOperator } from '../../models/shapes/index.ts'
import { discrete, operatorClasses, operatorReference } from '../../scripts/operator-reference.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'
import { distinct, normal, runOrt, uniform } from './reference/check.ts'
import { type Ref, ref } from './reference/tensor.ts'

/** An input that is differentiated, a constant, or '' for an omitted one. The graph leaves open the sizes that `declared` has symbols for. */
type Input = (Ref & { declared?: Dim[] }) | Constant | ''
type Case = [op: string, inputs: Input[], attributes?: Record<string, Attribute>]

const rng = createRng('operators')
const weights = (...shape: number[]) => normal(rng, shape)
const batch = (value: Ref) => ({ ...value, declared: ['N', ...value.shape.slice(1)] })
const anySize = (value: Ref) => ({ ...value, declared: value.shape.map((_, i) => `D${i}`) })
const x = (...shape: number[]) => batch(distinct(rng, shape))
const within = (low: number, high: number) => batch(uniform(rng, [2, 3], low, high))
const int = (value: number) => int64s([value], [])
const each = <T>(values: T[], make: (value: T) => Case | Case[]): Case[] =>
  values.map(make).flatMap(made => (typeof made[0] === 'string' ? [made as Case] : (made as Case[])))

/** Coordinates in pixels that stay away from whole and half pixels, where interpolation has kinks. */
function offGrid(shape: number[], reach: number): Ref {
  const value = uniform(rng, shape, -reach, reach)
  return ref(
    shape,
    value.data.map(v => Math.floor(2 * v) / 2 + 0.1 + 0.3 * rng.float())
  )
}

/** A grid for images of 4 pixels along each axis, with points inside and outside of them. */
function grid(shape: number[], aligned: number): Input {
  return batch(
    ref(
      shape,
      offGrid(shape, 5).data.map(v => v / (aligned ? 1.5 : 2))
    )
  )
}

const boxes = [0.3, 0.6, 7.1, 5.2, -3.4, 2.2, 2.6, 12.3, 4.1, 4.3, 4.9, 5.4]
const pooledBoxes = floats([1, 0, 1, 7, 5, 0, -6, 3, 2, 13, 1, 4, 4, 5, 5], [3, 5])
const reductions = ['add', 'mul', 'max', 'min']

const cases: Case[] = [
  ...each(['Tan', 'Asin', 'Acos', 'Atan', 'Sinh', 'Cosh', 'Asinh', 'Atanh'], op => [op, [within(-0.8, 0.8)]]),
  ['Acosh', [within(1.2, 3)]],
  ['Shrink', [ref([4], [-1, -0.2, 0.1, 0.7])], { lambd: float(0.3), bias: float(0.1) }],
  ['Mod', [batch(ref([2, 2], [5.3, -4.1, 0.4, 7.7])), ref([2], [1.5, -1.2])], { fmod: 1 }],
  ['CastLike', [x(2, 3), floats([0])]],
  ['ReduceProd', [batch(ref([3, 3], [0, 2, 3, 0, 0, 1.5, -1, 2, 0.5])), int64s([-1])], { keepdims: 0 }],
  ['ReduceLogSum', [within(0.5, 2), int64s([1])], { keepdims: 0 }],
  ...each([1, 2], p => ['LpNormalization', [batch(ref([2, 3], [1, -2, 0.5, 0.3, 0.9, -1]))], { p }]),
  ['MeanVarianceNormalization', [x(2, 2, 2, 3)]],
  ...each([2, 3], p => [
    ['LpPool', [x(2, 2, 5, 4)], { p, kernel_shape: [3, 2], strides: [2, 1], pads: [1, 0, 1, 1] }],
    ['GlobalLpPool', [x(2, 2, 3, 2)], { p }]
  ]),
  ['LpPool', [x(2, 1, 6)], { kernel_shape: [2], dilations: [2], strides: [2], ceil_mode: 1 }],

  ['ScatterND', [x(3, 2, 2), int64s([2, 0, 0, -1], [2, 2]), weights(2, 2)]],
  ['ScatterElements', [x(2, 3), int64s([2, 0, 1, 2], [2, 2]), weights(2, 2)], { axis: -1 }],
  ...each(reductions, reduction => [
    [
      'ScatterND',
      [batch(ref([3, 2], [1, 0.5, -2, 3, 0.3, 1.2])), int64s([2, 0, 2], [3, 1]), ref([3, 2], [0, 1.5, -1, 2, 0.7, -0.9])],
      { reduction }
    ],
    ['ScatterElements', [x(2, 3), int64s([2, 2, 1, 0], [2, 2]), ref([2, 2], [0.5, -1.5, 0.8, -2])], { axis: 1, reduction }]
  ]),
  ['GatherND', [x(2, 3, 2), int64s([1, 1, 0, 2], [2, 2, 1])], { batch_dims: 1 }],
  ...each<Record<string, Attribute>>([{}, { axis: 1 }], axis => [
    'Compress',
    [x(2, 3), { type: 'bool', shape: [3], data: Uint8Array.of(1, 0, 1) }],
    axis
  ]),
  ['ReverseSequence', [x(2, 4, 2), int64s([3, 4])], { batch_axis: 0, time_axis: 1 }],
  ['CenterCropPad', [x(2, 5, 2), int64s([2, 5])], { axes: [1, -1] }],
  ['Col2Im', [x(2, 8, 6), int64s([4, 4]), int64s([2, 2])], { strides: [2, 1], dilations: [1, 2], pads: [1, 0, 1, 0] }],
  ['MaxUnpool', [x(2, 1, 2), int64s([1, 2, 4, 7], [2, 1, 2])], { kernel_shape: [2], strides: [2] }],
  ['MaxUnpool', [x(2, 1, 2), int64s([1, 2, 5, 8], [2, 1, 2]), int64s([2, 1, 5])], { kernel_shape: [2], strides: [2] }],
  ['OneHot', [int64s([0, 2]), int(3), weights(2)]],
  ['Pad', [x(2, 3), int64s([0, 2, 1, -1]), weights()]],
  ...each(['reflect', 'edge', 'wrap'], mode => ['Pad', [anySize(weights(2, 4)), int64s([0, 2, 0, 1])], { mode }]),
  ...each(['linear', 'cubic'], mode => ['Resize', [x(2, 1, 7, 6), '', '', int64s([3, 4])], { mode, antialias: 1, axes: [2, 3] }]),
  ['Resize', [x(2, 1, 3, 4), '', floats([1, 1, 2, 1.5])], { mode: 'cubic', exclude_outside: 1 }],
  ...each(['nearest', 'linear'], mode => ['Resize', [anySize(weights(2, 1, 3, 3)), '', floats([1, 1, 2, 1.5])], { mode }]),

  ['RNN', [weights(3, 2, 2), weights(1, 2, 2), weights(1, 2, 2)], { hidden_size: 2 }],
  [
    'RNN',
    [weights(3, 2, 2), weights(2, 2, 2), weights(2, 2, 2), weights(2, 4), int32s([3, 2]), weights(2, 2, 2)],
    { hidden_size: 2, direction: 'bidirectional', activations: ['Relu', 'Tanh'] }
  ],

  ['Einsum', [x(2, 3), weights(3, 2), weights(2, 4)], { equation: 'bi,ij,jk->bk' }],
  ['Einsum', [x(2, 3, 3), weights(3)], { equation: 'bii,i->b' }],
  ...each([1, 3], n => ['Det', [batch(weights(2, n, n))]]),
  ['Det', [ref([2, 2], [1, 2, 2, 4])]],
  ['Det', [batch(normal(rng, [2, 9, 9], 0.5))]],

  ...each([0, 1], inverse => [
    ['DFT', [x(2, 4, 2)], { inverse }],
    ['DFT', [x(2, 5, 2, 1), int(3), int(1)], { inverse }]
  ]),
  ['DFT', [anySize(weights(2, 5, 1)), int(8)], { onesided: 1 }],
  ['DFT', [x(2, 3, 2)], { onesided: 1, inverse: 1 }],
  ['DFT', [x(2, 3, 2), int(5)], { onesided: 1, inverse: 1 }],
  ['STFT', [x(2, 11, 1), int(3), weights(4)]],
  ['STFT', [x(2, 9, 2), int(2), '', int(4)], { onesided: 0 }],

  ['AffineGrid', [batch(weights(2, 2, 3)), int64s([2, 1, 3, 2])]],
  ['AffineGrid', [batch(weights(2, 3, 4)), int64s([2, 1, 2, 3, 2])], { align_corners: 1 }],
  ...each(['zeros', 'border', 'reflection'], padding_mode =>
    each(['linear', 'nearest', 'cubic'], mode => {
      const aligned = (mode.length + padding_mode.length) % 2
      return ['GridSample', [x(2, 2, 4, 4), grid([2, 2, 3, 2], aligned)], { mode, padding_mode, align_corners: aligned }]
    })
  ),
  ['GridSample', [x(2, 1, 4, 4, 4), grid([2, 1, 2, 2, 3], 0)], { padding_mode: 'reflection' }],
  ...each(['avg', 'max'], mode =>
    each([0, 2], sampling_ratio => [
      'RoiAlign',
      [x(2, 2, 4, 5), floats(boxes, [3, 4]), int64s([1, 0, 1])],
      {
        ...{ mode, sampling_ratio, output_height: 2, output_width: 3, spatial_scale: float(0.6) },
        coordinate_transformation_mode: sampling_ratio === 0 ? 'half_pixel' : 'output_half_pixel'
      }
    ])
  ),
  ['MaxRoiPool', [x(2, 2, 4, 5), pooledBoxes], { pooled_shape: [2, 3], spatial_scale: float(0.5) }],
  ['DeformConv', [x(2, 2, 3, 3), weights(1, 2, 2, 2), batch(offGrid([2, 8, 2, 2], 1))]],
  [
    'DeformConv',
    [x(2, 4, 3, 4), weights(2, 2, 2, 1), batch(offGrid([2, 8, 3, 2], 1)), weights(2), batch(weights(2, 4, 3, 2))],
    { group: 2, offset_group: 2, strides: [1, 2], dilations: [2, 1], pads: [1, 0, 1, 0] }
  ]
]

const STEP = 2 ** -8
/** The number of elements of each input that are compared with finite differences. */
const SAMPLES = 12

/** Returns the inferred and the real shape of the result, and the largest error of a gradient, relative to 1 + its size. */
async function check([op, inputs, attributes = {}]: Case) {
  const forward = createGraph('check')
  const builder = new Emitter(forward)
  const feeds = new Map<string, Ref>()
  const names = inputs.map((input, i) => {
    if (input === '' || 'type' in input) return input && builder.constant(input)
    forward.inputs.push(`x${i}`)
    forward.types.set(`x${i}`, { type: 'float32', shape: input.declared ?? input.shape })
    feeds.set(`x${i}`, input)
    return `x${i}`
  })
  forward.outputs = [builder.op(op, names, attributes, 'y')]
  const session = await InferenceSession.create(encodeGraph(forward), { intraOpNumThreads: 1, logSeverityLevel: 3 })
  const tensors = Object.fromEntries([...feeds].map(([name, x]) => [name, new Tensor('float32', Float32Array.from(x.data), x.shape)]))
  const run = async () => (await session.run(tensors)).y
  const shape = [...(await run()).dims]
  const g = normal(rng, shape)
  const loss = async () => ((await run()).data as Float32Array).reduce((sum, y, i) => sum + y * g.data[i], 0)

  const { e } = lower(copyGraph(forward), 'g/')
  e.graph.inputs.push('g')
  e.graph.types.set('g', e.type('y'))
  const gradients = backward(e, e.op('ReduceSum', [e.op('Mul', ['y', 'g'])], { keepdims: 0 }), forward.inputs)
  e.graph.outputs = [...gradients].map(([name, gradient]) => e.op('Identity', [gradient], {}, `d${name}`))
  prune(e.graph)
  const found = await runOrt(e.graph, new Map([...feeds, ['g', g]]))

  let error = 0
  for (const [name, { shape }] of feeds) {
    const gradient = found.get(`d${name}`) ?? ref(shape)
    if (gradient.shape.join() !== shape.join()) throw new Error(`the gradient of ${name} has the shape [${gradient.shape}]`)
    const values = tensors[name].data as Float32Array
    for (let k = 0; k < Math.min(SAMPLES, values.length); k++) {
      const i = values.length <= SAMPLES ? k : rng.int(values.length)
      const value = values[i]
      values[i] = value + STEP
      const above = await loss()
      values[i] = value - STEP
      const slope = (above - (await loss())) / (2 * STEP)
      values[i] = value
      error = Math.max(error, Math.abs(gradient.data[i] - slope) / (1 + Math.abs(slope)))
    }
  }
  await session.release()
  return { shape, inferred: builder.shape('y').map((d, i) => (typeof d === 'string' ? shape[i] : d)), error }
}

t.test('inferred shapes match ONNX Runtime, and gradients match finite differences', async t => {
  for (const one of cases) {
    const title = `${one[0]} ${JSON.stringify(one[2] ?? {})}`
    const { shape, inferred, error } = await check(one).catch(cause => ({ shape: [], inferred: [], error: String(cause) }))
    t.ok(Number(error) < 3e-3 && shape.join() === inferred.join(), `${title}: error ${error}, shape [${shape}], inferred [${inferred}]`, {
      diagnostic: false
    })
  }
})

t.test('every standard operator is in one class of docs/reference/operators.md', async t => {
  const read = (path: string) => readFileSync(new URL(path, import.meta.url), 'utf8')
  // The file has the names of the schemas in the default domain that `onnx.defs.get_all_schemas()` returns in ONNX 1.21.
  t.same(Object.values(operatorClasses).flat().sort(), read('./standard-operators.txt').trim().split(/\s+/).sort())
  const hasShapeRule = (op: string) => isKnownOperator({ op, domain: '', name: '', inputs: [], outputs: [], attributes: {} })
  t.same(
    [...differentiable, ...discrete].filter(op => !hasShapeRule(op)),
    [],
    'without a shape rule, an operator would be refused'
  )
  t.equal(
    read('../../docs/reference/operators.md'),
    operatorReference(),
    'the page must be up to date; to regenerate it, run: npm run docs'
  )
})
