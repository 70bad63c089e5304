// Tests error feedback: the residual of one update is added to the next, exactly once and in the same units.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { codecNamed } from '../../../training/compression/codecs.ts'
import { type Arenas, runArithmetic, strategyNamed } from '../../../training/strategies/index.ts'
import { names, seed } from './descent.ts'
import { World } from './harness.ts'

t.comment('seed', seed)

const [rows, columns] = [6, 10]
const SIZE = rows * columns
/** The sample counts of each trainer's steps: full batches, a short one at the end of an epoch, and empty ones. */
const counts = [96, 96, 12, 0, 96, 1]

for (const [strategy, codec] of [
  ['allreduce', 'top-k:0.1'],
  ['allreduce', 'sign'],
  ['allreduce', 'threshold:2'],
  ['allreduce', 'powersgd:1'],
  ['local-sgd', 'top-k:0.1'],
  ['local-sgd', 'powersgd:1']
] as const) {
  t.test(`${strategy}, ${codec}: the sent values and the residual add up to all updates, for any sample counts`, async t => {
    const mean = (name: string, step: number) => {
      const rng = createRng(`${seed}/${name}/${step}`)
      return Float32Array.from({ length: SIZE }, () => (counts[step - 1] === 0 ? 0 : rng.normal()))
    }
    const world = new World({
      strategy: strategyNamed(strategy),
      options: { codec, ...(strategy === 'local-sgd' && { h: 1 }) },
      rng: createRng(`${seed}/${strategy}/${codec}`),
      size: SIZE,
      tail: 3,
      matrices: [{ offset: 0, rows, columns }],
      samples: (_, step) => counts[step - 1],
      engine: {
        gradients({ name, arenas: { gradients } }, step) {
          gradients.set(mean(name, step).map(x => x * counts[step - 1]))
          gradients.set([0, counts[step - 1], 0], SIZE)
        },
        apply({ arenas: { gradients, parameters } }) {
          const n = gradients[SIZE + 1]
          if (n > 0) for (let i = 0; i < SIZE; i++) parameters[i] += gradients[i] / n
        }
      }
    })
    for (const name of names(2)) world.add(name).lastStep = counts.length
    world.group(1, names(2), () => 0)
    t.ok(world.run(() => world.alive.every(x => x.applied === counts.length && world.init.strategy.settled(x.state)), 100_000))
    const tail = strategy === 'allreduce' ? 3 : 1
    const words = codec === 'powersgd:1' ? 2 * rows + columns + SIZE : codecNamed(codec).words(SIZE)
    const kept = (strategy === 'allreduce' ? 0 : SIZE + 1) + words + tail
    const whole = new Float64Array(SIZE)
    for (const { name, arenas } of world.alive) {
      for (const step of counts.keys()) for (const [i, x] of mean(name, step + 1).entries()) whole[i] += x / 2
      for (let i = 0; i < SIZE; i++) whole[i] -= arenas.outgoing[kept + i] / 2
    }
    const apart = Math.max(...whole.map((x, i) => Math.abs(x - world.alive[0].arenas.parameters[i])))
    t.ok(apart < 1e-4, `off by ${apart}`)
  })
}

t.test('a NaN gradient silences a trainer for one step, and the other residuals are still sent', async t => {
  for (const codec of ['sign', 'threshold:0.5', 'adaptive-threshold:0.5']) {
    for (const wrong of [Number.NaN, Number.POSITIVE_INFINITY]) {
      const { words, memory } = codecNamed(codec)
      const arenas = Object.fromEntries(
        ['gradients', 'parameters', 'optimizer', 'outgoing', 'landing', 'state'].map(name => [name, new Float32Array(32)])
      ) as unknown as Arenas
      const at = (offset: number, length = 4) => ({ arena: 'outgoing' as const, offset, length })
      const [into, residual, velocity] = [at(0, words(4)), at(8), at(12)]
      const encode = (gradients: number[]) => {
        arenas.gradients.set(gradients)
        const from = { arena: 'gradients' as const, offset: 0, length: 4 }
        const own = { residual, velocity, momentum: 0.5, ...(memory > 0 && { memory: at(16, memory) }) }
        runArithmetic({ type: 'encode', codec, from, into, seed: 0, ...own }, arenas)
        const sent = new Float32Array(4)
        codecNamed(codec).decode(arenas.outgoing.subarray(0, words(4)), sent)
        return sent
      }
      encode([0.25, wrong, 0, 0])
      t.ok(
        arenas.outgoing.subarray(8, 16).every(x => Number.isFinite(x)),
        `${codec}: ${arenas.outgoing}`
      )
      t.equal(arenas.outgoing[8], 0.25, 'what was too little, or not heard, is kept')
      const sent = encode([3, 3, -3, -3])
      t.ok(sent[0] > 0 && sent[1] > 0 && sent[2] < 0 && sent[3] < 0, `${codec}: ${sent}`)
    }
  }
})
