// runs long
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategyNamed, view } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import type { TestTrainer } from '../strategies/harness.ts'
import { initial, maxDifference, names, problem, rankOf, SIZE, train } from './problem.ts'

const seed = String(testSeed())
t.comment('seed', seed)

const methods: Record<string, Record<string, unknown>> = {
  'streaming-diloco': { h: 6, fragments: 3, 'outer-momentum': 0.5 },
  sparseloco: { h: 2, chunk: 8, density: 0.25, beta: 0.8 },
  demo: { chunk: 8, 'top-k': 4, beta: 0.9 }
}

const snapshot = ({ arenas }: TestTrainer, step: number) => ({ step, parameters: arenas.parameters.slice(), state: arenas.state.slice() })
const norm = (values: Float32Array) => Math.hypot(...values)

for (const [name, options] of Object.entries(methods)) {
  t.test(`${name}: after kills and joins at any point, all trainers end with the same trained model`, async t => {
    const steps = 61
    for (let run = 0; run < 8; run++) {
      const rng = createRng(`${seed}/${name}/${run}`)
      const commits = new Map<string, ReturnType<typeof snapshot>>()
      const onCommit = (trainer: TestTrainer, step: number) => commits.set(trainer.name, snapshot(trainer, step))
      const world = problem(name, { seed: `${seed}/${run}`, options, ranks: 3, steps, onCommit })
      world.group(1, names(3), () => 0)
      world.run(() => commits.size === 3)
      for (let generation = 2; generation < 6; generation++) {
        let events = rng.int(80)
        world.run(() => events-- === 0)
        if (world.alive.length > 1 && rng.int(3) > 0) world.kill(world.alive[rng.int(world.alive.length)].name)
        for (const trainer of world.alive) world.freeze(trainer.name)
        const latest = world.alive.map(trainer => commits.get(trainer.name)!).reduce((a, b) => (b.step > a.step ? b : a))
        if (rng.int(2) === 0) world.add(`t${generation + 1}`).lastStep = steps
        for (const trainer of world.alive) {
          // As in a real job, a trainer keeps its own commit only if that has the chosen parameters.
          const own = commits.get(trainer.name)
          const kept = own?.step === latest.step && maxDifference(own.parameters, latest.parameters) === 0 ? own : latest
          commits.set(trainer.name, kept)
          trainer.arenas = { ...trainer.arenas, parameters: kept.parameters.slice(), state: kept.state.slice() }
        }
        const members = world.alive.map(trainer => trainer.name)
        world.group(generation, members, () => latest.step)
      }
      world.run()
      const [first] = world.alive
      t.ok(world.alive.every(({ name, state }) => commits.get(name)!.step === steps && world.init.strategy.settled(state)))
      t.equal(new Set(world.alive.map(({ arenas }) => arenas.parameters.join())).size, 1, 'one model')
      t.ok(norm(first.arenas.parameters) < 0.6 * norm(initial()), `its distance from the minimum is ${norm(first.arenas.parameters)}`)
    }
  })

  t.test(`${name}: the parameters and arena state are all that a rank needs to continue exactly`, async t => {
    const commits = new Map<string, ReturnType<typeof snapshot>>()
    const onCommit = (trainer: TestTrainer, step: number) => step === 8 && commits.set(trainer.name, snapshot(trainer, step))
    const whole = train(name, { seed, options, ranks: 3, steps: 21, onCommit })
    const again = problem(name, { seed, options, ranks: 3, steps: 21 })
    for (const trainer of again.alive) Object.assign(trainer.arenas, commits.get(trainer.name))
    again.group(1, names(3), () => 8)
    again.run()
    // Streaming DiLoCo weights the ranks by their samples since the restart, which rounds differently.
    const difference = maxDifference(again.alive[0].arenas.parameters, whole.alive[0].arenas.parameters)
    t.ok(difference <= (name === 'streaming-diloco' ? 1e-6 : 0), String(difference))
  })

  t.test(`${name}: a rank without samples has no influence`, async t => {
    const idle = train(name, { seed, options, ranks: 3, steps: 13, samples: ({ name }) => (name === 't2' ? 0 : 4) })
    const two = train(name, { seed, options, ranks: 2, steps: 13 })
    for (const { arenas } of idle.alive) t.ok(maxDifference(arenas.parameters, two.alive[0].arenas.parameters) < 1e-6)
  })

  t.test(`${name}: running statistics take the plain mean, weighted by samples`, async t => {
    const exact = name === 'streaming-diloco' ? { ...options, delay: 0 } : options
    const { alive } = train(name, { seed, options: exact, ranks: 2, steps: 13, statistics: 2, samples: ({ name }) => 1 + 2 * rankOf(name) })
    for (const { arenas } of alive) t.ok(maxDifference(arenas.parameters.subarray(SIZE), [13 * 1.75, 13 * 1.75]) < 1e-4)
  })
}

t.test('demo: a step that a freeze interrupts does not change the momentum', async t => {
  const init = { seed, options: methods['demo'], ranks: 2, steps: 6 }
  const world = problem('demo', {
    ...init,
    computeDelay: ({ name, generation }, step) => (name === 't1' && generation === 1 && step === 3 ? 1e6 : 1)
  })
  world.group(1, names(2), () => 0)
  t.ok(world.run(() => world.alive.every(({ applied }) => applied === 2) && world.alive[0].sends.size > 0))
  for (const name of names(2)) world.freeze(name)
  world.group(2, names(2), () => 2)
  world.run()
  t.strictSame(world.alive[0].arenas.state, train('demo', init).alive[0].arenas.state)
})

t.test('streaming-diloco: one fragment without delay or mixing is diloco', async t => {
  const run = (name: string, options: object) => train(name, { seed, options: { h: 4, ...options }, ranks: 3, steps: 14 }).alive[0].arenas
  t.ok(maxDifference(run('streaming-diloco', { fragments: 1, delay: 0, alpha: 0 }).parameters, run('diloco', {}).parameters) < 1e-6)
})

t.test('streaming-diloco: the steps of the delay hide the exchange', async t => {
  const duration = (delay: number) => {
    const options = { h: 40, fragments: 2, delay }
    const world = problem('streaming-diloco', { seed, options, ranks: 3, steps: 1000, latency: 0.5, computeDelay: () => 1 })
    world.group(1, names(3), () => 0)
    world.run(() => world.alive.every(({ applied }) => applied > 200))
    return world.time
  }
  t.equal(duration(19), 201)
  t.ok(duration(0) > 205)
})

t.test('streaming-diloco: a codec reduces the traffic and leaves one model', async t => {
  for (const ranks of [1, 2, 3]) {
    const run = (codec?: string) => train('streaming-diloco', { seed, options: { h: 6, fragments: 3, codec }, ranks, steps: 20 }).alive
    const [plain, coded] = [run(), run('int8')]
    t.ok(coded[0].bytesSent <= 0.35 * plain[0].bytesSent, `${coded[0].bytesSent} of ${plain[0].bytesSent} bytes`)
    t.ok(maxDifference(coded[0].arenas.parameters, plain[0].arenas.parameters) < 0.02)
    for (const { arenas } of coded) t.strictSame(arenas.parameters, coded[0].arenas.parameters)
  }
})

t.test('sparseloco: with everything sent and averaged over all ranks, it is local-sgd', async t => {
  const samples = ({ name }: TestTrainer, step: number) => 1 + ((rankOf(name) + step) % 3)
  const run = (name: string, options: object) => train(name, { seed, options: { h: 4, ...options }, ranks: 3, steps: 14, samples }).alive[0]
  const dense = run('sparseloco', { density: 1, bits: 32, average: 'all' })
  t.ok(maxDifference(dense.arenas.parameters, run('local-sgd', {}).arenas.parameters) < 1e-6)
})

t.test('sparseloco: average=all counts the ranks that did not send a value as zeros', async t => {
  const change = (average: string) => {
    const [{ arenas }] = train('sparseloco', { seed, options: { h: 2, density: 0.2, average }, ranks: 3, steps: 2 }).alive
    return initial().map((w, i) => arenas.parameters[i] - w)
  }
  const [all, senders] = [change('all'), change('senders')]
  const ratios = new Set(Array.from(all, (value, i) => (senders[i] === 0 ? 0 : Math.round((3 * value) / senders[i]))))
  t.ok(ratios.has(1) && ratios.has(2) && [...ratios].every(ratio => ratio >= 0 && ratio <= 3), [...ratios].join())
})

t.test('sparseloco: each commit has the samples of its steps, summed over the ranks', async t => {
  const counts: number[][] = []
  const onCommit = ({ name, arenas, state }: TestTrainer) =>
    name === 't0' && counts.push([...view(arenas, strategyNamed('sparseloco').counts!(state)!)])
  train('sparseloco', { seed, options: { h: 2 }, ranks: 3, steps: 3, counts: true, samples: (_, step) => step, onCommit })
  t.strictSame(counts, [
    [3, 6],
    [9, 0]
  ])
})

t.test('by default, a value of a full chunk takes 14 bits with sparseloco and 44 with demo', async t => {
  const layout = { size: 128 * 128, tail: 4, optimizer: 0, members: [{ trainer: 'a' }], matrices: [{ offset: 0, rows: 128, columns: 128 }] }
  const words = (name: string) => strategyNamed(name).arenas(strategyNamed(name).create({}), layout).landing
  t.equal(words('sparseloco'), (4 * 128 * 14) / 32 + 4 + 1, 'and a table of four bins, and the sample count')
  t.equal(words('demo'), (4 * 32 * 44) / 32 + 4 + 1, 'and the step statistics, and the sample count')
})

t.test('invalid options are refused by name', async t => {
  const cases: [string, Record<string, unknown>, RegExp][] = [
    ['streaming-diloco', { h: 10 }, /'h' .* multiple of 'fragments', which is 4, not 10/],
    ['streaming-diloco', { h: 8, delay: 2 }, /'delay' .* from 0 to 1, not 2/],
    ['streaming-diloco', { codec: 'top-k' }, /does not support codec top-k, which needs error feedback/],
    ['streaming-diloco', { codec: 'powersgd' }, /does not support codec powersgd/],
    ['sparseloco', { bits: 16 }, /'bits' .* from 2 to 8, or 32/],
    ['sparseloco', { density: 0 }, /'density' .* above 0/],
    ['sparseloco', { aggregate: 'median' }, /does not support option 'aggregate': it compresses and averages/],
    ['demo', { codec: 'int8' }, /does not support option 'codec': it compresses and averages/],
    ['demo', { chunk: 4, 'top-k': 17 }, /'top-k' .* from 1 to 16/],
    ['demo', { h: 4 }, /has no option 'h'/]
  ]
  for (const [name, options, message] of cases)
    t.throws(() => strategyNamed(name).create(options), { name: 'InvalidParametersError', message })
})
