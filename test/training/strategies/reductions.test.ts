// The settings with which a strategy must compute a simpler method. Each reference is a plain loop over one number.
import t, { type Test } from 'tap'
import { strategyNamed } from '../../../training/strategies/index.ts'
import type { TestTrainer } from './harness.ts'
import { seed, world } from './shards.ts'

t.comment('seed', seed)

const RATE = 0.05
const STEPS = 24
const H = 4
const SIZE = 8

type Settings = NonNullable<Parameters<typeof world>[3]>

const indexOf = ({ name }: TestTrainer) => Number(name.slice(1))
/** The gradient is not linear, because the mean of the trainers' models would otherwise not depend on when they are averaged. */
const gradientOf = (trainer: number, x: number) => (1 + trainer) * Math.tanh(x - 1 - trainer)

/** Returns the parameters of all trainers after their last step. */
function train(strategy: string, trainers: number, options: Settings['options'], settings: Settings = {}): number[] {
  const w = world(strategy, trainers, 'reductions', {
    options,
    rate: RATE,
    steps: STEPS,
    size: SIZE,
    computeDelay: () => 100,
    engine: {
      gradients(trainer) {
        const { gradients, parameters } = trainer.arenas
        gradients.set([...parameters.map(x => 2 * gradientOf(indexOf(trainer), x)), 0, 2, 0])
      },
      apply({ arenas: { gradients, parameters } }, _, scale) {
        if (scale > 0) parameters.set(parameters.map((x, i) => x - (scale * RATE * gradients[i]) / gradients[SIZE + 1]))
      }
    },
    ...settings
  })
  w.run(() => w.alive.every(({ applied }) => applied === STEPS) || w.time > 100_000)
  // This lets the last exchange finish. Nothing may change while the trainers are idle after it.
  const end = w.time + 2000
  w.run(() => w.time > end)
  return w.alive.flatMap(({ arenas }) => [...arenas.parameters])
}

/** Local steps with an outer SGD. With the defaults, this is synchronous SGD. */
function reference(trainers: number, { h = 1, lr = 1, momentum = 0, nesterov = false } = {}): number {
  let [model, velocity] = [0, 0]
  for (let round = 0; round < STEPS / h; round++) {
    let outer = 0
    for (let trainer = 0; trainer < trainers; trainer++) {
      let x = model
      for (let step = 0; step < h; step++) x -= RATE * gradientOf(trainer, x)
      outer += (model - x) / trainers
    }
    velocity = momentum * velocity + outer
    model -= lr * (nesterov ? outer + momentum * velocity : velocity)
  }
  return model
}

const meanOf = (values: number[]) => values.reduce((sum, x) => sum + x) / values.length
const errorOf = (actual: number[], expected: number) => Math.max(...actual.map(x => Math.abs(x - expected)))

function agrees(t: Test, actual: number[], expected: number, label = 'the error'): void {
  t.ok(errorOf(actual, expected) < 1e-12, `${label}: ${errorOf(actual, expected)}`)
}

const OUTER = { h: H, 'outer-lr': 0.7, 'outer-momentum': 0.8 }
const diloco = (trainers: number) => reference(trainers, { h: H, lr: 0.7, momentum: 0.8, nesterov: true })

t.test('async-diloco on equally fast trainers is DiLoCo, but not without its grace period', async t => {
  for (const trainers of [1, 2, 3, 8]) agrees(t, train('async-diloco', trainers, OUTER), diloco(trainers), `${trainers} trainers`)
  agrees(t, train('async-diloco', 4, { ...OUTER, slots: 1, dynamic: true }), diloco(4), 'one slot, and dynamic steps')
  t.ok(errorOf(train('async-diloco', 3, { ...OUTER, grace: 0 }), diloco(3)) > 0.01)
})

t.test('equally fast trainers under async-diloco continue from one model beside a straggler', async t => {
  const computeDelay = (trainer: TestTrainer) => (indexOf(trainer) === 0 ? 370 : 100)
  const fast = train('async-diloco', 4, OUTER, { computeDelay }).slice(SIZE)
  const first = fast.slice(0, SIZE)
  t.same(fast, [...first, ...first, ...first])
})

t.test('async-diloco stays DiLoCo when the times of the steps vary', async t => {
  const delays: Record<string, Settings['computeDelay']> = {
    'by 8 % at random': ({ rng }) => 100 + 8 * rng.float(),
    'a slow first step': (trainer, step) => (step === 1 ? 5000 : 100) + indexOf(trainer),
    'one trainer starts late': (trainer, step) => (step === 1 && indexOf(trainer) === 0 ? 250 : 100),
    'all become slower and then faster': (trainer, step) => (step > 8 && step <= 16 ? 500 : 100) + indexOf(trainer)
  }
  for (const [label, computeDelay] of Object.entries(delays)) agrees(t, train('async-diloco', 4, OUTER, { computeDelay }), diloco(4), label)
})

t.test('async-diloco waits for a push that begins within the grace period and arrives after it', async t => {
  // Transfers take a random time, so only the pushes of the first round begin together.
  const actual = train('async-diloco', 4, { ...OUTER, h: STEPS, grace: 40, slots: 32 }, { transfer: 15 })
  agrees(t, actual, reference(4, { h: STEPS, lr: 0.7, momentum: 0.8, nesterov: true }))
})

t.test('async-diloco with a long grace period is DiLoCo at any speeds, also while trainers repeat their requests', async t => {
  const computeDelay = (trainer: TestTrainer) => [100, 370, 2000][indexOf(trainer)]
  agrees(t, train('async-diloco', 3, { ...OUTER, grace: 10_000 }, { computeDelay }), diloco(3))
})

t.test('an invalid grace period is refused', async t => {
  for (const grace of [-1, 0.5, 'soon']) t.throws(() => strategyNamed('async-diloco').create({ grace }), /option 'grace'/)
})

t.test('decoupled-diloco with one fragment, equally fast trainers and instant merges is DiLoCo', async t => {
  agrees(t, train('decoupled-diloco', 3, { ...OUTER, fragments: 1 }), diloco(3))
})

t.test('diloco with one local step is SGD with Nesterov momentum', async t => {
  agrees(t, train('diloco', 3, { h: 1, 'outer-lr': 1 }), reference(3, { momentum: 0.9, nesterov: true }))
})

t.test('bmuf, slowmo and a pair under noloco are the same outer momentum', async t => {
  for (const h of [1, H]) {
    const expected = reference(2, { h, lr: 0.7, momentum: 0.8 })
    agrees(t, train('bmuf', 2, { h, 'block-rate': 0.7, 'block-momentum': 0.8 }), expected, 'bmuf')
    agrees(t, train('slowmo', 2, { h, alpha: 0.7, beta: 0.8 }), expected, 'slowmo')
    agrees(t, train('noloco', 2, { ...OUTER, h }), expected, 'noloco')
  }
})

t.test('moshpit in one dimension is local SGD', async t => {
  agrees(t, train('moshpit', 4, { h: H, dimensions: 1 }), reference(4, { h: H }))
})

t.test('sgp on two trainers, and ssp without staleness, are synchronous SGD', async t => {
  agrees(t, train('sgp', 2, {}), reference(2), 'sgp')
  agrees(t, train('sgp', 2, {}, { computeDelay: trainer => 100 + 70 * indexOf(trainer) }), reference(2), 'sgp at unequal speeds')
  agrees(t, train('ssp', 3, { s: 0 }), reference(3), 'ssp')
})

t.test('d-psgd on a complete graph is synchronous SGD with each gradient taken before the mean', async t => {
  let replicas = [0, 0, 0]
  for (let step = 0; step < STEPS; step++) {
    const mean = meanOf(replicas)
    replicas = replicas.map((x, trainer) => mean - RATE * gradientOf(trainer, x))
  }
  // Idle trainers may go on averaging, which keeps the mean.
  agrees(t, [meanOf(train('d-psgd', 3, { topology: 'complete' }))], meanOf(replicas))
})

t.test('gosgd without exchanges is independent SGD on each trainer', async t => {
  const actual = train('gosgd', 3, { probability: 1e-12 })
  for (const trainer of [0, 1, 2]) {
    let x = 0
    for (let step = 0; step < STEPS; step++) x -= RATE * gradientOf(trainer, x)
    agrees(t, actual.slice(trainer * SIZE, (trainer + 1) * SIZE), x)
  }
})

t.test('softsync that applies each gradient at a fixed rate is asynchronous SGD, and so is dc-asgd without compensation', async t => {
  // The trainers take turns.
  const computeDelay = (trainer: TestTrainer, step: number) => 1000 + (step === 1 ? 300 * indexOf(trainer) : 0)
  const copies = [0, 0, 0]
  let model = 0
  for (let push = 0; push < 3 * STEPS; push++) {
    model -= RATE * gradientOf(push % 3, copies[push % 3])
    copies[push % 3] = model
  }
  agrees(t, train('softsync', 3, { n: 0, rule: 'fixed', momentum: 0 }, { computeDelay }).slice(-SIZE), model, 'softsync')
  agrees(t, train('dc-asgd', 3, { lambda: 0 }, { computeDelay }).slice(-SIZE), model, 'dc-asgd')
})

t.test('a backup worker that is always late leaves synchronous SGD on the others', async t => {
  const computeDelay = (trainer: TestTrainer) => (indexOf(trainer) === 2 ? 1e6 : 100)
  agrees(t, train('allreduce', 3, { 'backup-workers': 1 }, { computeDelay }), reference(2))
})

t.test('a single trainer computes SGD', async t => {
  for (const strategy of ['gossip', 'gosgd', 'sgp', 'osgp', 'ad-psgd', 'd-psgd', 'moshpit', 'dc-asgd', 'ssp', 'local-sgd', 'bmuf']) {
    agrees(t, train(strategy, 1, {}), reference(1), strategy)
  }
  agrees(t, train('softsync', 1, {}), reference(1, { momentum: 0.9 }), 'softsync, with momentum')
  agrees(t, train('eamsgd', 1, { t: STEPS + 1 }), reference(1, { momentum: 0.9, nesterov: true }), 'eamsgd before its first exchange')
})

t.test('a single trainer under downpour computes AdaGrad', async t => {
  let [x, squares] = [0, 0]
  for (let step = 0; step < STEPS; step++) {
    const gradient = gradientOf(0, x)
    squares += gradient ** 2
    x -= (RATE * gradient) / (Math.sqrt(squares) + 1e-7)
  }
  agrees(t, train('downpour', 1, {}), x)
})

t.test('easgd with a = 1/2 on one trainer halves its local steps, and so does eamsgd without momentum', async t => {
  const expected = reference(1, { h: H, lr: 0.5 })
  agrees(t, train('easgd', 1, { t: H, a: 0.5 }), expected, 'easgd')
  agrees(t, train('eamsgd', 1, { t: H, a: 0.5, momentum: 0 }), expected, 'eamsgd')
})
