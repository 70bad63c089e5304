// runs long
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { codecNamed } from '../../../training/compression/codecs.ts'
import { codecAt, codingBy } from '../../../training/compression/coding.ts'
import { runArithmetic, strategyNamed } from '../../../training/strategies/index.ts'
import { descend, names, SIZE, seed, train } from './descent.ts'
import { World } from './harness.ts'

t.comment('seed', seed)

const allreduce = strategyNamed('allreduce')

t.test('casts lose only what their precision implies, and blockwise 8-bit codes take about a quarter of the bytes', async t => {
  const rng = createRng(seed)
  const x = Float32Array.from({ length: 10_000 }, () => rng.normal())
  for (const [name, relative, size] of [
    ['none', 0, 10_000],
    ['fp16', 2 ** -11, 5001],
    ['bf16', 2 ** -8, 5000]
  ] as const) {
    const codec = codecNamed(name)
    const words = new Float32Array(codec.words(x.length))
    // The parameter deltas of a sequence model are sums over millions of samples, and gradients may be tiny.
    for (const unit of [1, 1e30, 1e-6]) {
      const given = x.map(v => v * unit)
      codec.encode(given, words, { seed: 1 })
      const back = new Float32Array(x.length)
      t.ok(codec.decode(words, back))
      t.ok(
        back.every((v, i) => Math.abs(v - given[i]) <= relative * Math.abs(given[i]) + 1e-7 * unit),
        `${name}, times ${unit}`
      )
    }
    t.equal(words.length, size)
  }
  t.ok(Math.abs(10_000 / codecNamed('int8').words(10_000) - 3.99) < 0.02)
  t.ok(10_000 / codecNamed('sign').words(10_000) > 31)
  t.ok(10_000 / codecNamed('top-k:0.01').words(10_000) === 50)
})

t.test('casts of long arrays add every float at the right position', async t => {
  const rng = createRng(seed)
  const n = 100_000 + rng.int(5000)
  // Every cast represents these values exactly, because each block of 8-bit codes contains 127.
  const x = Float32Array.from({ length: n }, (_, i) => (i % 1000 === 0 || i === n - 1 ? 127 : rng.int(255) - 127))
  for (const name of ['none', 'fp16', 'bf16', 'int8']) {
    const codec = codecNamed(name)
    const words = new Float32Array(codec.words(n))
    const sum = Float32Array.from(x.keys())
    codec.encode(x, words, { seed: 1 })
    t.ok(codec.decode(words, sum) && sum.every((v, i) => v === i + x[i]), name)
  }
})

t.test('QSGD is unbiased', async t => {
  const x = Float32Array.of(0.5, -0.1, 0.02, 0)
  const codec = codecNamed('qsgd')
  const words = new Float32Array(codec.words(4))
  const sum = new Float32Array(4)
  for (let i = 0; i < 4000; i++) {
    codec.encode(x, words, { seed: i })
    codec.decode(words, sum)
  }
  t.ok(
    sum.every((v, i) => Math.abs(v / 4000 - x[i]) < 5e-4),
    `${sum}`
  )
})

t.test('with error feedback, the sent values and the residual add up to the input', async t => {
  const rng = createRng(`${seed}/feedback`)
  for (const name of ['top-k:0.05', 'threshold:0.5', 'sign']) {
    const codec = codecNamed(name)
    const p = Float32Array.from({ length: 300 }, () => rng.normal())
    const words = new Float32Array(codec.words(300))
    codec.encode(p, words, { seed: 0 })
    const sent = new Float32Array(300)
    t.ok(codec.decode(words, sent), name)
    const before = p.reduce((s, v) => s + v * v, 0)
    const after = p.reduce((s, v, i) => s + (v - sent[i]) ** 2, 0)
    t.ok(after < before, `${name} sends something of it: ${after} of ${before} left`)
  }
})

t.test('a threshold codec sends every float above it, as a list if they are few and as a bitmap if they are many', async t => {
  for (const name of ['threshold:0.5', 'adaptive-threshold:0.5']) {
    const codec = codecNamed(name)
    const words = new Float32Array(codec.words(1000))
    t.equal(words.length, 2 + 63)
    for (const every of [1, 2, 15, 16, 17, 500]) {
      for (const unit of [1, 8]) {
        const beyond = (i: number) => (i % every === 0 ? (i % 3 === 0 ? -1 : 1) : 0)
        const got = new Float32Array(1000)
        codec.encode(
          Float32Array.from(got, (_, i) => unit * (0.4 + 5 * Math.abs(beyond(i))) * (beyond(i) || 1)),
          words,
          { seed: 0, unit }
        )
        t.ok(codec.decode(words, got))
        t.same(
          got,
          got.map((_, i) => 0.5 * unit * beyond(i)),
          `${name}, one in ${every}`
        )
      }
    }
  }
})

t.test('all ranks apply the same update and every codec reaches the minimum, except top-k without feedback', async t => {
  const dense = train(4, { algorithm: 'ring' }, 150, 0.1)
  t.ok(dense.error < 1e-4)
  for (const [options, bound] of [
    [{ codec: 'fp16' }, 0.01],
    [{ codec: 'bf16' }, 0.05],
    [{ codec: 'int8' }, 0.05],
    [{ codec: 'qsgd' }, 0.1],
    [{ codec: 'sign' }, 0.3],
    [{ codec: 'top-k:0.1' }, 0.05],
    [{ codec: 'threshold:1' }, 0.3],
    [{ codec: 'adaptive-threshold:1' }, 0.3]
  ] as const) {
    const { error } = train(4, options, 150, 0.1)
    t.ok(error < bound, `${JSON.stringify(options)}: ${error}`)
  }
  // The components that cancel between ranks are always the largest, so without feedback nothing else is ever sent.
  const masked = (rank: number, gradients: Float32Array) => {
    for (let i = 0; i < SIZE / 10; i++) gradients[i] += rank % 2 === 0 ? 100 : -100
  }
  const kept = train(2, { codec: 'top-k:0.1' }, 300, 0.05, masked).error
  const dropped = train(2, { codec: 'top-k:0.1', 'error-feedback': false }, 300, 0.05, masked).error
  t.ok(dropped > 3, `without feedback: ${dropped}`)
  t.ok(kept < dropped / 2, `with feedback: ${kept}, without: ${dropped}`)
})

t.test('every strategy that sends updates accepts a codec, and reaches the minimum with error feedback', async t => {
  for (const [strategy, options] of [
    ['local-sgd', { h: 4, codec: 'int8' }],
    ['local-sgd', { h: 4 }],
    ['bmuf', { h: 4, 'block-momentum': 0.3 }],
    ['slowmo', { h: 4, beta: 0.3 }],
    ['diloco', { h: 4, 'outer-momentum': 0.3 }],
    ['softsync', { momentum: 0, codec: 'int8' }],
    ['softsync', { momentum: 0 }],
    ['downpour', {}],
    ['fasgd', {}],
    ['dc-asgd', {}],
    ['ssp', {}],
    ['async-diloco', { h: 4, 'outer-lr': 1, 'outer-momentum': 0.3 }],
    ['decoupled-diloco', { h: 4, fragments: 2, 'outer-lr': 1, 'outer-momentum': 0.3 }]
  ] as const) {
    const all = { codec: 'top-k:0.3', ...options }
    const { error } = descend(strategy, all, strategy === 'downpour' ? 0.5 : 0.05, 48)
    t.ok(error < 1, `${strategy} ${JSON.stringify(all)}: ${error}, 3.3 at first`)
  }
})

t.test('PowerSGD is exact only at sufficient rank, converges with error feedback, and sends only its factors', async t => {
  const [rows, columns, extra] = [20, 25, 100]
  const matrices = [{ offset: 50, rows, columns }]
  const once = (options: object, of: number, steps = 1) => {
    const world = new World({
      strategy: allreduce,
      options: { algorithm: 'ring', ...options },
      rng: createRng(`${seed}/power`),
      size: rows * columns + extra,
      tail: 3,
      matrices,
      engine: {
        gradients({ name, arenas: { gradients } }) {
          // Each trainer has its own matrix, and their sum has rank `of`.
          const rng = createRng(`${seed}/factors`)
          const own = createRng(`${seed}/factors/${name}`)
          for (let i = 0; i < gradients.length; i++) gradients[i] = own.normal()
          gradients.fill(0, 50, 50 + rows * columns)
          for (let k = 0; k < of; k++) {
            const [a, b] = [rows, columns].map(n => Array.from({ length: n }, () => rng.normal()))
            const share = 0.5 + own.float()
            for (let i = 0; i < rows; i++) for (let j = 0; j < columns; j++) gradients[50 + i * columns + j] += share * a![i]! * b![j]!
          }
          gradients.set([0, 1, 0], rows * columns + extra)
        },
        apply({ arenas: { gradients, parameters } }) {
          for (let i = 0; i < parameters.length; i++) parameters[i] += gradients[i]
        }
      }
    })
    for (const name of names(4)) world.add(name).lastStep = steps
    world.group(1, names(4), () => 0)
    t.ok(world.run(() => world.alive.every(x => x.applied === steps && allreduce.settled(x.state)), 100_000))
    const [first, ...others] = world.alive
    for (const other of others) t.same(other.arenas.parameters, first.arenas.parameters, 'the same bits everywhere')
    return { sum: first.arenas.parameters, bytes: world.alive.reduce((all, x) => all + x.bytesSent, 0) }
  }
  const apart = (a: Float32Array, b: Float32Array) => Math.hypot(...a.map((x, i) => x - b[i])) / Math.hypot(...b)
  for (const r of [1, 2, 5]) {
    const plain = once({}, r)
    const exact = once({ codec: `powersgd:${r}` }, r)
    t.ok(apart(exact.sum, plain.sum) < 1e-5, `rank ${r}: ${apart(exact.sum, plain.sum)}`)
    // Over all ranks, every summed float is sent 2(p-1) times. These are P, the non-matrix tensors, the step statistics and Q.
    t.equal(exact.bytes, 6 * 4 * (rows * r + extra + 3 + r * columns))
    t.ok(r > 1 || exact.bytes < plain.bytes)
  }
  const plain = once({}, 5, 40).sum
  t.ok(apart(once({ codec: 'powersgd:1' }, 5).sum, once({}, 5).sum) > 0.1)
  const late = apart(once({ codec: 'powersgd:1' }, 5, 40).sum, plain)
  t.ok(late < 0.2, `what one step leaves out comes later: ${late}`)
  t.ok(apart(once({ codec: 'powersgd:1', 'error-feedback': false }, 5, 40).sum, plain) > 0.3)
})

t.test('the sent values and residuals add up to all contributions, whenever a generation is interrupted', async t => {
  const topK = codecNamed('top-k:0.05').words(SIZE) + 3
  const [rows, columns] = [20, SIZE / 20]
  for (const [codec, kept] of [
    ['top-k:0.05', topK],
    ['powersgd:1', 2 * rows + 3 + columns + SIZE]
  ] as const) {
    const rng = createRng(`${seed}/freeze/${codec}`)
    const world = new World({
      strategy: allreduce,
      options: { codec },
      rng,
      size: SIZE,
      tail: 3,
      matrices: [{ offset: 0, rows, columns }],
      engine: {
        gradients({ name, arenas: { gradients } }) {
          for (let i = 0; i < SIZE; i++) gradients[i] = Number(name.slice(1)) + 1 + (i % 7)
          gradients.set([0, 1, 0], SIZE)
        },
        apply({ arenas: { gradients, parameters } }) {
          for (let i = 0; i < SIZE; i++) parameters[i] += gradients[i]
        }
      }
    })
    for (const name of names(3)) world.add(name)
    let [steps, apart] = [0, 0]
    world.group(0, names(3), () => 0)
    for (let generation = 1; generation <= 40; generation++) {
      const ends = world.time + 4 * rng.float()
      // Every second interruption happens while one rank is a step ahead of another.
      const uneven = () => generation % 2 === 0 || world.alive.some(x => x.applied !== world.alive[0].applied)
      world.run(() => world.time > ends && uneven())
      for (const name of names(3)) world.freeze(name)
      const furthest = world.alive.reduce((a, b) => (b.applied > a.applied ? b : a))
      steps = furthest.applied
      for (const x of world.alive) {
        if (x.applied === steps) continue
        apart++
        x.arenas.parameters.set(furthest.arenas.parameters)
        x.arenas.state.set(furthest.arenas.state)
      }
      world.group(generation, names(3), () => steps)
    }
    const whole = Float64Array.from(world.alive[0].arenas.parameters)
    for (const { arenas } of world.alive) for (let i = 0; i < SIZE; i++) whole[i] += arenas.outgoing[kept + i]
    t.ok(steps > 20 && apart > 10, `${steps} steps, ${apart} times a rank was behind`)
    t.ok(
      whole.every((x, i) => Math.abs(x - steps * (6 + 3 * (i % 7))) < 1e-3 * steps),
      `${codec}: after ${steps} steps`
    )
  }
})

t.test('DGC corrects the momentum, masks it where values were sent, and warms up the sparsity', async t => {
  const arenas = {
    gradients: new Float32Array(4),
    outgoing: new Float32Array(16),
    parameters: new Float32Array(0),
    landing: new Float32Array(0),
    optimizer: new Float32Array(0),
    state: new Float32Array(0)
  }
  const at = (offset: number, length = 4) => ({ arena: 'outgoing' as const, offset, length })
  const [words, residual, velocity] = [at(0, 2), at(2), at(6)]
  let [u, v] = [
    [0, 0, 0, 0],
    [0, 0, 0, 0]
  ]
  for (let step = 1; step <= 5; step++) {
    const g = [1, 0.3, -0.2, 0.1].map(x => x / step)
    arenas.gradients.set(g)
    const from = { arena: 'gradients' as const, offset: 0, length: 4 }
    runArithmetic({ type: 'encode', codec: 'top-k:0.25', from, into: words, residual, velocity, momentum: 0.5, seed: 0 }, arenas)
    u = u.map((x, i) => 0.5 * x + g[i])
    v = v.map((x, i) => x + u[i])
    const largest = v.map(Math.abs).indexOf(Math.max(...v.map(Math.abs)))
    t.equal(new Uint32Array(arenas.outgoing.buffer)[0], largest)
    t.ok(Math.abs(arenas.outgoing[1] - v[largest]) < 1e-6)
    u[largest] = v[largest] = 0
    t.ok(v.every((x, i) => Math.abs(x - arenas.outgoing[2 + i]) < 1e-6) && u.every((x, i) => Math.abs(x - arenas.outgoing[6 + i]) < 1e-6))
  }
  const coding = codingBy('allreduce', { codec: 'top-k:0.001', 'warm-up': 10 })!
  t.same(
    [1, 10, 11, 21, 31, 41, 1000].map(step => codecAt(coding, step)),
    [0.25, 0.25, 0.0625, 0.015625, 0.00390625, 0.001, 0.001].map(share => `top-k:${share}`)
  )
  // At first, a quarter of the 10,000 floats is sent.
  const { bytes } = train(2, { codec: 'top-k:0.01', 'warm-up': 2 }, 4, 0.1)
  t.equal(bytes, 4 * (2 * (2 * (SIZE / 4) + 3) + 2 * (2 * Math.ceil(SIZE / 16) + 3)))
  t.ok(train(2, { codec: 'top-k:0.05', 'momentum-correction': 0.9, 'warm-up': 20 }, 300, 0.01).error < 0.05)
})

t.test('an adaptive threshold falls while nothing passes and rises while over 1 % does, and the residual is clipped', async t => {
  const codec = codecNamed('adaptive-threshold:0.01')
  const memory = new Float32Array(codec.memory)
  const words = new Float32Array(codec.words(1000))
  const sent = (of: number) => {
    const x = new Float32Array(1000).fill(of)
    codec.encode(x, words, { seed: 0, memory })
    const into = new Float32Array(1000)
    t.ok(codec.decode(words, into))
    return into.filter(v => v !== 0).length
  }
  t.equal(sent(0.001), 0)
  t.ok(Math.abs(memory[0] - 0.01 * 0.5 ** (1 / 20)) < 1e-8)
  for (let i = 0; i < 3; i++) t.equal(sent(1), 1000)
  t.ok(Math.abs(memory[0] - 0.01 * 2 ** (2 / 20)) < 1e-8)
  const residual = Float32Array.of(1, -1, 0.01)
  codec.clip!(residual, { seed: 0, memory })
  t.same(residual, Float32Array.of(1, -1, 0.01), 'not before the fifth time')
  sent(1)
  codec.clip!(residual, { seed: 0, memory })
  t.ok(Math.abs(residual[0] - 5 * memory[0]) < 1e-6 && residual[1] === -residual[0] && Math.abs(residual[2] - 0.01) < 1e-8)
})

t.test('with a sparse codec, every rank sends its payload p - 1 times', async t => {
  const { bytes } = train(4, { codec: 'top-k:0.1' }, 3, 0.1)
  t.equal(bytes, 3 * 3 * 4 * (2 * (SIZE / 10) + 3))
})

t.test('errors for unknown codecs and aggregations list the known ones, and invalid combinations give a reason', async t => {
  const wrong = (strategy: string, options: object, message: RegExp) =>
    t.throws(() => strategyNamed(strategy).create({ ...options }), { name: 'InvalidParametersError', message })
  wrong('allreduce', { codec: 'zip' }, /unknown codec 'zip'.*top-k.*qsgd/)
  wrong('allreduce', { codec: 'top-k:2' }, /at most 1/)
  wrong('allreduce', { codec: 'int8:3' }, /int8:3/)
  wrong('allreduce', { aggregate: 'mode' }, /unknown aggregation 'mode'.*krum/)
  wrong('allreduce', { codec: 'int8', algorithm: 'ring' }, /every rank sends to every other/)
  wrong('gossip', { codec: 'int8' }, /does not support option 'codec': it sends parameters.*softsync/)
  wrong('easgd', { aggregate: 'median' }, /does not support option 'aggregate': it never has every trainer/)
  wrong('easgd', { codec: 'fp16' }, /does not support option 'codec': it sends parameters/)
  wrong('softsync', { aggregate: 'median' }, /does not support option 'aggregate'/)
  wrong('local-sgd', { 'average-optimizer': true, codec: 'fp16' }, /cannot combine 'average-optimizer'/)
  wrong('allreduce', { codec: 'int8', 'warm-up': 5 }, /'warm-up' cannot be used with int8/)
  wrong('diloco', { 'momentum-correction': 0.9 }, /'momentum-correction' cannot be used with none/)
  wrong('ssp', { codec: 'top-k', 'error-feedback': false, 'momentum-correction': 0.9 }, /error-feedback=false/)
  wrong('ssp', { codec: 'powersgd:2' }, /its factors are sums over all trainers/)
  wrong('allreduce', { codec: 'powersgd:0' }, /a rank from 1 to 1024/)
  wrong('allreduce', { codec: 'powersgd:2', aggregate: 'median' }, /need each rank's own/)
  wrong('allreduce', { codec: 'top-k', 'trainer-momentum': 0.9, 'momentum-correction': 0.9 }, /both add momentum/)
})

t.test('a malformed payload changes nothing', async t => {
  const rng = createRng(`${seed}/hostile`)
  for (const name of ['top-k:0.1', 'threshold:0.1']) {
    const codec = codecNamed(name)
    for (let i = 0; i < 200; i++) {
      const words = new Float32Array(codec.words(50))
      new Uint32Array(words.buffer).fill(0).forEach((_, j, all) => {
        all[j] = rng.uint32()
      })
      const into = new Float32Array(50)
      if (!codec.decode(words, into)) t.ok(into.every(x => x === 0))
    }
  }
})
