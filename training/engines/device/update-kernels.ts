// The optimizers' kernels as ONNX graphs. They apply the same float32 operations in the same order as those in native/kernels/updates.ts.
import type { Apply } from '../../../models/index.ts'
import { SGD_FORMS } from '../../../native/index.ts'
import type { UpdateKernels } from '../../optimizers/index.ts'
import type { DeviceArena, DeviceRange, Place } from './arena.ts'
import type { Call, FormulaBatches } from './batches.ts'
import type { Device, Formula } from './device.ts'

type Names = Record<string, string>
const FLOAT32 = 1

/** The arithmetic of a formula. An omitted factor is 1. */
function arithmetic(apply: Apply) {
  return {
    add: (a: string, b: string) => apply('Add', [a, b]),
    sub: (a: string, b: string) => apply('Sub', [a, b]),
    mul: (a: string | undefined, b: string) => (a === undefined ? b : apply('Mul', [a, b])),
    div: (a: string, b: string) => apply('Div', [a, b]),
    sqrt: (a: string) => apply('Sqrt', [a]),
    sumSquares: (a: string) => apply('ReduceSumSquare', [a], { keepdims: 0 }),
    // WebGPU has no kernel for Sign.
    sign: (a: string) =>
      apply(
        'Sub',
        ['Greater', 'Less'].map(op => apply('Cast', [apply(op, [a, 0])], { to: FLOAT32 }))
      )
  }
}
type Arithmetic = ReturnType<typeof arithmetic>

/** Defines an update rule, which receives d: the mean gradient with weight decay. An output `x'` replaces the operand `x`. */
function rule(build: (math: Arithmetic, inputs: Names, d: string) => Names): Formula {
  return (apply, inputs) => {
    const math = arithmetic(apply)
    const { w, g, scale, decay, l1 } = inputs
    let d = math.mul(scale, g)
    if (decay !== undefined) d = math.add(d, math.mul(decay, w))
    if (l1 !== undefined) d = math.add(d, math.mul(l1, math.sign(w)))
    return build(math, inputs, d)
  }
}

const sgdRules: Record<(typeof SGD_FORMS)[number], Formula> = {
  plain: rule(({ sub, mul }, { w, rate }, d) => ({ "w'": sub(w, mul(rate, d)) })),
  caffe: rule(({ add, sub, mul }, { w, v, rate, momentum }, d) => {
    const next = add(mul(momentum, v), mul(rate, d))
    return { "w'": sub(w, next), "v'": next }
  }),
  'caffe-nesterov': rule(({ add, sub, mul }, { w, v, rate, momentum, onePlus }, d) => {
    const next = add(mul(momentum, v), mul(rate, d))
    return { "w'": sub(w, sub(mul(onePlus, next), mul(momentum, v))), "v'": next }
  }),
  pytorch: rule(({ add, sub, mul }, { w, v, rate, momentum }, d) => {
    const next = add(mul(momentum, v), d)
    return { "w'": sub(w, mul(rate, next)), "v'": next }
  }),
  'pytorch-nesterov': rule(({ add, sub, mul }, { w, v, rate, momentum }, d) => {
    const next = add(mul(momentum, v), d)
    return { "w'": sub(w, mul(rate, add(d, mul(momentum, next)))), "v'": next }
  })
}

const adagrad = rule(({ add, sub, mul, div, sqrt }, { w, h, rate, epsilon }, d) => {
  const next = add(h, mul(d, d))
  return { "w'": sub(w, div(mul(rate, d), add(sqrt(next), epsilon))), "h'": next }
})

const adadelta = rule(({ add, sub, mul, div, sqrt }, { w, h, u, rate, epsilon, rho, rest }, d) => {
  const next = add(mul(rho, h), mul(rest, mul(d, d)))
  const step = mul(sqrt(div(add(u, epsilon), add(next, epsilon))), d)
  return { "w'": sub(w, mul(rate, step)), "h'": next, "u'": add(mul(rho, u), mul(rest, mul(step, step))) }
})

const rmsprop = rule(({ add, sub, mul, div, sqrt }, { w, h, b, rate, epsilon, rho, rest, momentum }, d): Names => {
  const next = add(mul(rho, h), mul(rest, mul(d, d)))
  const root = add(sqrt(next), epsilon)
  if (b === undefined) return { "w'": sub(w, div(mul(rate, d), root)), "h'": next }
  const buffer = add(mul(momentum, b), div(d, root))
  return { "w'": sub(w, mul(rate, buffer)), "h'": next, "b'": buffer }
})

function moments({ add, mul }: Arithmetic, { m, v, beta1, rest1, beta2, rest2 }: Names, d: string) {
  return { m: add(mul(beta1, m), mul(rest1, d)), v: add(mul(beta2, v), mul(rest2, mul(d, d))) }
}

const adam = rule((math, inputs, d) => {
  const { add, sub, mul, div, sqrt } = math
  const { w, rate, epsilon, root, keep } = inputs
  const { m, v } = moments(math, inputs, d)
  return { "w'": sub(mul(keep, w), div(mul(rate, m), add(mul(root, sqrt(v)), epsilon))), "m'": m, "v'": v }
})

function lambDirection({ add, mul, div, sqrt }: Arithmetic, { w, m, v, epsilon, root, mean, decoupled }: Names): string {
  return add(div(mul(mean, m), add(mul(root, sqrt(v)), epsilon)), mul(decoupled, w))
}

const lambMoments = rule((math, inputs, d) => {
  const { m, v } = moments(math, inputs, d)
  return { "m'": m, "v'": v, weights: math.sumSquares(inputs['w']), directions: math.sumSquares(lambDirection(math, { ...inputs, m, v })) }
})

const lambApply: Formula = (apply, inputs) => {
  const math = arithmetic(apply)
  return { "w'": math.sub(inputs['w'], math.mul(inputs['rate'], lambDirection(math, inputs))) }
}

/** Names a kernel's scalars, which start with the same four for all. Omitting one that has no effect saves a pass over memory. */
function named(scalars: Float32Array, ...more: string[]): Call['scalars'] {
  const all = ['scale', 'decay', 'l1', 'rate', ...more].map((name, i) => [name, scalars[i]] as const)
  return Object.fromEntries(all.filter(([name, value]) => value !== NEUTRAL[name]))
}

const NEUTRAL: Record<string, number> = { decay: 0, l1: 0, keep: 1 }

type Ranges = { w: DeviceRange } & Record<string, DeviceRange | undefined>

/** Kernels that only collect the updates that they are asked for, so that all of them can run together. */
export interface DeviceKernels extends UpdateKernels<DeviceRange> {
  /** Runs an optimizer's step, and returns the calls that complete it. */
  collect(step: () => void): Call[]
}

/** @param parameters - the places of the trainable tensors, at whose bounds all arenas are divided */
export function deviceKernels(device: Device, batches: FormulaBatches, parameters: readonly Place[]): DeviceKernels {
  let calls: Call[] = []
  /** The squared norm of each tensor of an arena before the current step. */
  const norms = new Map<DeviceArena, Float32Array>()
  const within = ({ offset, length }: DeviceRange) => parameters.filter(p => p.offset >= offset && p.offset < offset + length)

  /** Returns the ranges' tensors that belong to one parameter. */
  function vectorsAt({ offset, size }: Place, ranges: Ranges): Call['vectors'] {
    const given = Object.entries(ranges).filter((entry): entry is [string, DeviceRange] => entry[1] !== undefined)
    return Object.fromEntries(given.map(([name, x]) => [name, x.arena.get({ offset: x.offset + offset - ranges.w.offset, size })]))
  }

  function update(formula: Formula, ranges: Ranges, scalars: Call['scalars']): void {
    for (const place of within(ranges.w)) calls.push({ formula, vectors: vectorsAt(place, ranges), scalars })
  }

  const betas = ['epsilon', 'beta1', 'rest1', 'beta2', 'rest2', 'root']
  return {
    collect(step) {
      calls = []
      norms.clear()
      step()
      return calls
    },
    sgd: (form, w, g, v, scalars) => update(sgdRules[SGD_FORMS[form]], { w, g, v }, named(scalars, 'momentum', 'onePlus')),
    adagrad: (w, g, h, scalars) => update(adagrad, { w, g, h }, named(scalars, 'epsilon')),
    adadelta: (w, g, h, u, scalars) => update(adadelta, { w, g, h, u }, named(scalars, 'epsilon', 'rho', 'rest')),
    rmsprop: (w, g, h, b, scalars) => update(rmsprop, { w, g, h, b }, named(scalars, 'epsilon', 'rho', 'rest', 'momentum')),
    adam: (w, g, m, v, scalars) => update(adam, { w, g, m, v }, named(scalars, ...betas, 'keep')),
    // LAMB passes one tensor at a time, and needs its norms at once.
    lambMoments(w, g, m, v, scalars) {
      const [weights, directions] = [0, 1].map(() => ({ type: 'float32', dims: [], data: new Float32Array(1) }))
      const operands = { ...vectorsAt(within(w)[0], { w, g, m, v }), ...named(scalars, ...betas, 'mean', 'decoupled') }
      const outputs = device.compute(lambMoments, operands, { weights, directions })
      for (const [name, range] of Object.entries({ "m'": m, "v'": v }))
        range.arena.set({ offset: range.offset, size: range.length }, outputs[name])
      return [weights.data[0], directions.data[0]]
    },
    lambApply: (w, m, v, scalars) => update(lambApply, { w, m, v }, named(scalars, ...betas, 'mean', 'decoupled')),
    sumSquares(x) {
      const places = within(x)
      const tensorsAt = (some: readonly Place[]) => some.map(place => x.arena.get(place))
      if (places.length !== 1) return batches.sumSquares(tensorsAt(places))
      // LARS asks for the norm of every tensor in turn.
      if (!norms.has(x.arena)) norms.set(x.arena, batches.sumSquaresOfEach(tensorsAt(parameters)))
      return norms.get(x.arena)![parameters.indexOf(places[0])]
    },
    onHost: ({ arena, offset, length }) => arena.counter({ offset, size: length })
  }
}
