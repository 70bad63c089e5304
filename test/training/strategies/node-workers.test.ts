// A node of several trainers must act exactly like one trainer that has the node's gradients.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { type ExchangeStrategy, type StrategyEvent, strategyNamed, view, withNodeWorkers } from '../../../training/strategies/index.ts'
import { BatchSlices } from '../../../training/trainer/loops/batch-slices.ts'
import { shareOf } from '../../../training/trainer/loops/workers/link.ts'
import { testSeed } from '../../seed.ts'
import { type TestTrainer, World } from './harness.ts'

const seed = String(testSeed())
t.comment('seed', seed)

const SIZE = 24
const RATE = 0.05
const STEPS = 14
/** A name starts with its node. */
const TRAINERS = ['a1', 'a2', 'a3', 'b1', 'b2', 'c1']
const LEADERS = ['a1', 'b1', 'c1']

const stateOf = ({ arenas }: TestTrainer) => [arenas.parameters, arenas.optimizer, arenas.state].map(arena => Array.from(arena))

/** Delivers the gradients of a node's trainers once all have computed theirs, as their sum does. */
class NodeWorld extends World {
  readonly #computed = new Map<string, StrategyEvent>()

  override give(name: string, event: StrategyEvent): void {
    if (event.type === 'gradients') this.#computed.set(name, event)
    else super.give(name, event)
    const mates = [...this.trainers.keys()].filter(other => other[0] === name[0])
    if (!mates.every(mate => this.#computed.has(mate))) return
    for (const mate of mates) {
      const gradients = this.#computed.get(mate)!
      this.#computed.delete(mate)
      this.at(this.init.rng.float(), () => super.give(mate, gradients))
    }
  }
}

/** Trains with momentum on a quadratic for each node. It records each trainer's state and counts at each commit. */
function start(strategy: ExchangeStrategy<any>, options: Record<string, unknown>, names: string[], kind: typeof World = NodeWorld) {
  const commits = new Map(names.map(name => [name, [] as unknown[]]))
  const samplesOf = ({ name }: TestTrainer, step: number) => 1 + ((name.charCodeAt(0) + step) % 3)
  const world: World = new kind({
    strategy,
    options,
    rng: createRng(`${seed}/${strategy.name}/${names.length}`),
    size: SIZE,
    tail: 4,
    optimizer: SIZE,
    counts: strategy.rounds,
    matrices: [{ offset: 0, rows: 4, columns: 6 }],
    tensors: [{ name: 'weight', shape: [4, 6], offset: 0, size: SIZE }],
    rate: RATE,
    nodeOf: name => name[0],
    samples: samplesOf,
    engine: {
      gradients(trainer, step) {
        const { gradients, parameters } = trainer.arenas
        const samples = samplesOf(trainer, step)
        for (let i = 0; i < SIZE; i++) gradients[i] = samples * (parameters[i] - Math.cos(3 * trainer.name.charCodeAt(0) + i))
        gradients.set([0, samples, 0, samples], SIZE)
      },
      apply({ arenas: { gradients, parameters, optimizer } }, _, scale) {
        for (let i = 0; i < SIZE && scale > 0; i++) {
          optimizer[i] = 0.5 * optimizer[i] + gradients[i] / gradients[SIZE + 1]
          parameters[i] -= RATE * scale * optimizer[i]
        }
      },
      commit(trainer, step) {
        const counts = strategy.counts?.(trainer.state)
        commits.get(trainer.name)!.push([step, stateOf(trainer), counts && Array.from(view(trainer.arenas, counts))])
      }
    }
  })
  for (const name of names) world.add(name).lastStep = STEPS
  world.group(1, names, () => 0)
  return { world, commits }
}

/** Local SGD whose local steps are scaled, which a follower cannot know when it applies them. */
const scaled: ExchangeStrategy<any> = {
  ...strategyNamed('local-sgd'),
  step: (...args) =>
    strategyNamed('local-sgd')
      .step(...args)
      .map(effect => (effect.type === 'apply' ? { ...effect, scale: 0.5 } : effect))
}

const cases: [ExchangeStrategy<any>, Record<string, unknown>][] = [
  [strategyNamed('diloco'), { h: 4 }],
  [strategyNamed('diloco'), { h: 4, codec: 'top-k:0.25' }],
  [strategyNamed('bmuf'), { h: 3 }],
  [strategyNamed('local-sgd'), { h: 3, 'average-optimizer': true }],
  [strategyNamed('streaming-diloco'), { h: 6, fragments: 2 }],
  [strategyNamed('sparseloco'), { h: 3, density: 0.25, chunk: 2 }],
  [strategyNamed('allreduce'), { codec: 'top-k:0.25' }],
  [strategyNamed('allreduce'), { codec: 'powersgd:1' }],
  [strategyNamed('allreduce'), { aggregate: 'centered-clipping' }],
  [strategyNamed('demo'), { chunk: 2, 'top-k': 1 }],
  [scaled, { h: 3 }]
]

for (const [strategy, options] of cases) {
  t.test(`${strategy.name} ${JSON.stringify(options)} gives six trainers on three nodes the bits of three trainers`, async t => {
    const [plain, nodes] = [start(strategy, options, LEADERS), start(withNodeWorkers(strategy), options, TRAINERS)]
    for (const { world } of [plain, nodes]) world.run()
    for (const trainer of nodes.world.trainers.values()) {
      const reference = plain.world.trainers.get(`${trainer.name[0]}1`)!
      t.equal(trainer.applied, STEPS)
      t.ok(nodes.world.init.strategy.settled(trainer.state))
      t.same(stateOf(trainer), stateOf(reference), trainer.name)
      t.same(nodes.commits.get(trainer.name), plain.commits.get(reference.name), 'each commit is the same')
      if (!LEADERS.includes(trainer.name)) t.equal(trainer.bytesSent, 0)
    }
    t.equal(nodes.world.trainers.get('c1')!.bytesSent, plain.world.trainers.get('c1')!.bytesSent)
  })
}

t.test('a follower reaches the same state if its leader runs ahead, as it does in a round that is taken over', async t => {
  class LateFollowers extends World {
    override give(name: string, event: StrategyEvent): void {
      if (event.type === 'gradients' && !LEADERS.includes(name)) this.at(50, () => super.give(name, event))
      else super.give(name, event)
    }
  }
  const strategy = strategyNamed('local-sgd')
  const [plain, nodes] = [start(strategy, { h: 4 }, LEADERS), start(withNodeWorkers(strategy), { h: 4 }, TRAINERS, LateFollowers)]
  for (const { world } of [plain, nodes]) world.run()
  t.same(nodes.commits.get('a2'), plain.commits.get('a1'))
})

t.test('without rounds, a follower has the whole state of a step at any moment, because a freeze undoes nothing', async t => {
  const { world } = start(withNodeWorkers(strategyNamed('demo')), { chunk: 2, 'top-k': 1 }, TRAINERS)
  const states = new Map<number, Set<string>>()
  world.run(() => {
    for (const trainer of world.alive.filter(({ name }) => name.startsWith('a')))
      states.set(trainer.applied, (states.get(trainer.applied) ?? new Set<string>()).add(stateOf(trainer).join()))
    return false
  })
  t.same(
    [...states.values()].map(seen => seen.size),
    new Array(STEPS + 1).fill(1)
  )
})

t.test('equal nodes divide every step as two trainers would, whatever their ranks', async t => {
  const workers = [
    [0, 3],
    [1, 2]
  ]
  for (let globalBatch = 1; globalBatch <= 12; globalBatch++) {
    const common = { spec: { globalBatch, accumulate: 1 }, count: 100, backups: 0 }
    const progress = { step: 1, epoch: 0, position: 7 }
    for (const [worker, ranks] of workers.entries()) {
      const [first, second] = ranks.map(rank => new BatchSlices({ ...common, world: 4, rank, workers }).next(progress))
      const whole = new BatchSlices({ ...common, world: 2, rank: worker }).next(progress)
      t.same([first.start, first.end, second.end], [whole.start, second.start, whole.end])
    }
  }
})

t.test('an asynchronous leader has a share of the smallest batch', async t => {
  const sizes = [0, 1, 2].map(index => shareOf({ epoch: 0, start: 5, end: 6 }, { index, count: 3 })).map(({ start, end }) => end - start)
  t.same(sizes, [1, 0, 0])
})
