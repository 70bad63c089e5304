import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import type { TestTrainer } from './harness.ts'
import { all, model, seed, stateOf, world } from './shards.ts'

t.comment('seed', seed)

const delays: Record<string, (x: TestTrainer) => number> = {
  constant: () => 1,
  lognormal: x => Math.exp(0.5 * x.rng.normal()),
  exponential: x => -Math.log(1 - x.rng.float()),
  straggler: x => (x.name === 't00' ? 5 : 1) * (0.9 + 0.2 * x.rng.float())
}

for (const [delay, computeDelay] of Object.entries(delays)) {
  t.test(`mean staleness of softsync is (λ - 1)/c within 0.5 %: ${delay} delays`, async t => {
    const lambda = 12
    for (const n of [1, 3, 12]) {
      const w = world('softsync', lambda, `staleness/${delay}/${n}`, {
        computeDelay,
        options: { n, shards: 1, slots: 16 },
        size: 1,
        rate: 0
      })
      const warm = 100
      const seen = () => w.alive.flatMap(x => x.reports).filter(r => r.name === 'staleness')
      const { alive } = w
      w.run(() => alive.reduce((s, x) => s + x.applied, 0) >= 12_000)
      const values = seen()
        .sort((a, b) => a.time - b.time)
        .slice(warm)
        .map(r => r.value)
      const mean = values.reduce((a, b) => a + b, 0) / values.length
      const expected = (lambda - 1) / Math.floor(lambda / n)
      t.ok(Math.abs(mean / expected - 1) < 0.005, `n ${n}: ${mean}, expected ${expected}`)
    }
  })
}

t.test('fixed learning rates diverge above αL = 2 sin(π/(2(2τ+1))) and not below it', async t => {
  for (const tau of [1, 2, 5]) {
    const limit = 2 * Math.sin(Math.PI / (2 * (2 * tau + 1)))
    for (const factor of [0.95, 1.05]) {
      const curvature = 2
      // The trainers take turns, so each gradient's staleness is the number of other trainers.
      const w = world('softsync', tau + 1, `limit/${tau}/${factor}`, {
        size: 1,
        rate: (factor * limit) / curvature,
        curvature,
        minimum: () => 0,
        latency: 1e-9,
        options: { n: 0, rule: 'fixed', momentum: 0, shards: 1 },
        computeDelay: (x, step) => (step === 1 ? 1 + Number(x.name.slice(1)) / (tau + 1) : 1)
      })
      for (const x of w.alive) {
        x.arenas.parameters.fill(1)
        x.arenas.state.fill(1)
      }
      w.run(() => w.alive.every(x => x.applied >= 1500 / (tau + 1)))
      const size = Math.abs(model(w)[0])
      t.ok(factor < 1 ? size < 0.01 : size > 100, `τ ${tau}, ${factor} of the limit: ${size}`)
    }
  }
})

t.test('with momentum m on gradients one update old the limit is αL = 1 - m', async t => {
  const curvature = 2
  for (const momentum of [0.5, 0.9]) {
    for (const factor of [0.9, 1.1]) {
      const w = world('softsync', 2, `momentum/${momentum}/${factor}`, {
        size: 1,
        rate: (factor * (1 - momentum)) / curvature,
        curvature,
        minimum: () => 0,
        latency: 1e-9,
        options: { n: 0, momentum, shards: 1 },
        computeDelay: (x, step) => (step === 1 && x.name === 't01' ? 1.5 : 1)
      })
      for (const x of w.alive) {
        x.arenas.parameters.fill(1)
        x.arenas.state.fill(1, 0, 2)
      }
      w.run(() => w.alive.every(x => x.applied >= 900))
      const size = Math.abs(model(w)[0])
      t.ok(factor < 1 ? size < 0.01 : size > 100, `m ${momentum}, ${factor} of the limit: ${size}`)
    }
  }
})

t.test('staleness-aware learning rates converge where fixed ones diverge', async t => {
  const at = (rule: string) => {
    const w = world('softsync', 12, `rule/${rule}`, {
      rate: 0.5,
      minimum: () => 0,
      options: { n: 0, rule, momentum: 0, slots: 16 },
      computeDelay: delays['lognormal']
    })
    for (const x of w.alive) {
      x.arenas.parameters.fill(1)
      x.arenas.state.fill(1)
    }
    w.run(() => w.alive.reduce((s, x) => s + x.applied, 0) >= 1000)
    return Math.max(...model(w).map(Math.abs))
  }
  t.ok(at('fixed') > 1e3)
  t.ok(at('stale') < 1e-3)
})

t.test('DC-ASGD with λ = 0 is asynchronous SGD, bit for bit', async t => {
  const end = (strategy: string, options: object) => {
    const w = world(strategy, 4, 'same', {
      options: { shards: 3, ...options },
      double: false,
      latency: 1e-9,
      steps: 50,
      // The trainers are far enough apart that transfers cannot change the order of arrival.
      computeDelay: x => 1 + 0.137 * Number(x.name.slice(1))
    })
    t.ok(w.run(() => w.alive.every(x => x.applied === 50 && stateOf(x).requests.length === 0), 300_000))
    return model(w)
  }
  const plain = end('softsync', { n: 0, rule: 'fixed', momentum: 0 })
  t.same(end('dc-asgd', { lambda: 0 }), plain)
  t.notSame(end('dc-asgd', { lambda: 0.5 }), plain)
})

t.test('DC-ASGD, FASGD and Downpour match their formulas', async t => {
  // Two trainers take turns, so every gradient except the first is one update old.
  const turns = (strategy: string, options: object, steps: number) => {
    const w = world(strategy, 2, 'formula', {
      size: 1,
      latency: 1e-9,
      options: { shards: 1, ...options },
      computeDelay: (x, step) => (step === 1 && x.name === 't01' ? 1.5 : 1)
    })
    w.run(() => w.alive.every(x => x.applied >= steps))
    const owner = w.alive.find(x => stateOf(x).owned.size > 0)!
    return { value: owner.arenas.state[0], updates: stateOf(owner).owned.get(0)!.clock }
  }
  const by = (updates: number, rule: (g: number, w: number, backup: number, tau: number, first: boolean) => number) => {
    let w = 0
    const copies = [0, 0]
    const clocks = [0, 0]
    for (let k = 0; k < updates; k++) {
      const i = k % 2
      w = rule(copies[i] - i, w, copies[i], k - clocks[i], k === 0)
      copies[i] = w
      clocks[i] = k + 1
    }
    return w
  }
  {
    const { value, updates } = turns('dc-asgd', { lambda: 0.7 }, 30)
    t.ok(Math.abs(value - by(updates, (g, w, backup) => w - 0.05 * (g + 0.7 * g * g * (w - backup)))) < 1e-12)
  }
  {
    let [n, b, v] = [0, 0, 0]
    const { value, updates } = turns('fasgd', { gamma: 0.8, beta: 0.7, epsilon: 0.01 }, 30)
    const expected = by(updates, (g, w, _, tau, first) => {
      n = 0.8 * n + 0.2 * g * g
      b = 0.8 * b + 0.2 * g
      const std = Math.sqrt(Math.max(0, n - b * b) + 0.01)
      v = first ? std : 0.7 * v + 0.3 * std
      return w - (0.05 / (v * Math.max(1, tau))) * g
    })
    t.ok(Math.abs(value - expected) < 1e-12, `${value}, expected ${expected}`)
  }
  {
    let h = 0
    const { value, updates } = turns('downpour', { delta: 1e-3 }, 30)
    const expected = by(updates, (g, w) => {
      h += g * g
      return w - (0.05 * g) / (Math.sqrt(h) + 1e-3)
    })
    t.ok(Math.abs(value - expected) < 1e-12, `${value}, expected ${expected}`)
  }
})

t.test('Downpour keeps its step size after a resume and after the failure of an owner', async t => {
  // This far from the minimum the gradient hardly changes, so the k-th update moves by α/√k.
  const w = world('downpour', 2, 'anew', { options: { shards: 2 }, minimum: () => 1e6, rate: 1 })
  const largest = (updates: number) => {
    const x = w.alive[0]
    let [most, before] = [0, x.arenas.parameters.slice()]
    for (const until = x.applied + updates; x.applied < until; before = x.arenas.parameters.slice()) {
      const { applied } = x
      w.run(() => x.applied > applied)
      most = Math.max(most, ...x.arenas.parameters.map((v, i) => Math.abs(v - before[i])))
    }
    return most
  }
  t.ok(largest(100) > 0.9, 'the first update is the longest')
  w.kill('t01')
  w.give('t00', { type: 'peers', alive: ['t00'], dead: ['t01'] })
  const after = largest(20)
  t.ok(after < 0.3, `after a death the longest is ${after}`)
  t.equal(stateOf(w.alive[0]).owned.size, 2)
  w.group(2, ['t00'], () => 200)
  const resumed = largest(20)
  t.ok(resumed < 0.3, `after a resume the longest is ${resumed}`)
})

t.test("each trainer's stochastic rounding is independent", async t => {
  const seeds: number[] = []
  const strategy = strategyNamed('softsync')
  const w = world('softsync', 3, 'rounding', {
    options: { codec: 'qsgd', shards: 2 },
    double: false,
    steps: 4,
    strategy: {
      ...strategy,
      step(state, event, env) {
        const effects = strategy.step(state, event, env)
        for (const effect of effects) if (effect.type === 'encode') seeds.push(effect.seed)
        return effects
      }
    }
  })
  t.ok(w.run(() => w.alive.every(x => x.applied === 4 && stateOf(x).requests.length === 0)))
  t.equal(seeds.length, 3 * 4 * 2)
  t.equal(new Set(seeds).size, seeds.length)
})

t.test('running statistics are weighted by the steps that produced them', async t => {
  const w = world('softsync', 2, 'weights', { steps: 5 })
  w.trainers.get('t01')!.lastStep = 2
  const weightOf = (state: unknown) => (w.init.strategy.checkpoint(state) as { weight: number }).weight
  const fresh = weightOf(w.init.strategy.create({}))
  t.ok(fresh > 0 && fresh < 1e-3, 'next to nothing before the first step, but a model all the same')
  t.ok(w.run(() => w.alive.every(x => x.applied === x.lastStep && stateOf(x).requests.length === 0)))
  t.same(
    w.alive.map(x => weightOf(x.state)),
    [5, 2]
  )
})

t.test('Downpour pushes sums and fetches at separate intervals', async t => {
  const w = world('downpour', 3, 'paces', { options: { 'n-push': 2, 'n-fetch': 3 }, steps: 60 })
  t.ok(w.run(() => w.alive.every(x => x.applied === 60 && stateOf(x).requests.length === 0)))
  const clock = w.alive.flatMap(x => [...stateOf(x).owned.values()]).map(o => o.clock)
  t.ok(clock.length === 8 && clock.every(c => c === 3 * 30), `${clock}`)
})

t.test('the gap of SSP never exceeds s, and s = 0 is synchronous SGD', async t => {
  for (const s of [0, 1, 4]) {
    const steps = 60
    let most = 0
    const trainers: TestTrainer[] = []
    const w = world('ssp', 5, `gap/${s}`, {
      options: { s, shards: 3 },
      steps,
      computeDelay(x, step) {
        // Every trainer is computing the step after those that it has applied, or is waiting to.
        most = Math.max(most, step - 1 - Math.min(...trainers.map(other => other.applied)))
        return -(x.name === 't00' ? 5 : 1) * Math.log(1 - x.rng.float())
      }
    })
    trainers.push(...w.alive)
    // This is the state of synchronous SGD after each step, and how far from it the next gradients are computed.
    const synchronous = [0]
    for (let step = 0; step < steps; step++) synchronous.push(synchronous[step] - 0.05 * (synchronous[step] - 2))
    let apart = 0
    const { gradients } = w.init.engine
    w.init.engine.gradients = (trainer, step) => {
      for (const x of trainer.arenas.parameters) apart = Math.max(apart, Math.abs(x - synchronous[step - 1]))
      gradients(trainer, step)
    }
    t.ok(w.run(() => w.alive.every(x => x.applied === steps && stateOf(x).requests.length === 0)))
    t.equal(most, s, 'it is used, and never exceeded')
    if (s === 0) {
      t.ok(apart < 1e-12, `every step of every trainer begins where synchronous SGD is: off by ${apart}`)
      t.ok(
        model(w).every(v => Math.abs(v - synchronous[steps]) < 1e-12),
        `${model(w)}, expected ${synchronous[steps]}`
      )
    } else t.ok(apart > 1e-3, `${apart}`)
  }
})

t.test('an exchange of EASGD conserves Σx_i + x̃', async t => {
  for (const strategy of ['easgd', 'eamsgd']) {
    const w = world(strategy, 4, 'conserves', { rate: 0, options: { t: 1, a: 0.3 }, steps: 40 })
    for (const x of w.alive) x.arenas.parameters.fill(Number(x.name.slice(1)) + 1)
    const total = () => w.alive.reduce((s, x) => s + x.arenas.parameters[0], 0) + model(w)[0]
    const before = total()
    t.ok(w.run(() => w.alive.every(x => x.applied === 40 && stateOf(x).requests.length === 0)))
    t.ok(Math.abs(total() - before) < 1e-12, `${strategy}: ${total()}, was ${before}`)
    const spread = w.alive.map(x => x.arenas.parameters[0])
    t.ok(Math.max(...spread) - Math.min(...spread) < 0.01)
  }
})

t.test("if EASGD's replies are lost, the trainers and the centre still converge, within their starting range", async t => {
  const w = world('easgd', 4, 'lost', { rate: 0, options: { t: 1, a: 0.3 }, steps: 60, loss: 0.05 })
  for (const x of w.alive) x.arenas.parameters.fill(Number(x.name.slice(1)) + 1)
  t.ok(w.run(() => w.alive.every(x => x.applied === 60 && stateOf(x).requests.length === 0)))
  const all = [...w.alive.flatMap(x => [...x.arenas.parameters]), ...model(w)]
  t.ok(Math.max(...all) - Math.min(...all) < 0.3, `a tenth of what it was: ${all}`)
  t.ok(Math.min(...all) > 0 && Math.max(...all) < 4, `${all}`)
})

for (const strategy of all) {
  t.test(`${strategy}: reaches the minimum of the sum, and every trainer ends with the model`, async t => {
    const w = world(strategy, 4, 'minimum', {
      rate: strategy === 'downpour' ? 0.3 : 0.04,
      minimum: i => 1.2 + 0.2 * i,
      double: false,
      options: strategy === 'softsync' ? { momentum: 0 } : {}
    })
    t.ok(w.run(() => w.alive.every(x => x.applied >= 100), 300_000))
    // No trainer has reached this limit yet, so no gradients are still to come when the first one drains.
    const last = Math.max(...w.alive.map(x => x.applied)) + 2
    for (const x of w.alive) x.lastStep = last
    t.ok(w.run(() => w.alive.every(x => x.applied === last && stateOf(x).requests.length === 0), 300_000))
    for (const x of w.alive) w.give(x.name, { type: 'drain' })
    t.ok(w.run(() => w.alive.every(x => w.init.strategy.settled(x.state)), 300_000))
    const expected = model(w)
    for (const x of w.alive) t.same(Array.from(x.arenas.parameters), expected)
    t.ok(
      expected.every(v => Math.abs(v - 1.5) < 0.5),
      `${expected}`
    )
  })
}

t.test('at the end, the model includes every gradient, whether or not it was pushed or was waiting', async t => {
  for (const [strategy, options, steps, updates] of [
    ['downpour', { 'n-push': 50, 'n-fetch': 50 }, [49, 49, 49], 3],
    ['softsync', { momentum: 0 }, [4, 5, 5], 5],
    ['easgd', { t: 10 }, [9, 9, 9], 3]
  ] as const) {
    for (const loss of [0, 0.05]) {
      const w = world(strategy, 3, `end/${loss}`, { options: { shards: 2, ...options }, minimum: () => 5, rate: 0.1, loss })
      for (const [i, x] of w.alive.entries()) x.lastStep = steps[i]!
      t.ok(w.run(() => w.alive.every((x, i) => x.applied === steps[i] && stateOf(x).requests.length === 0)))
      // The first trainer to learn of it notifies the others.
      w.give('t01', { type: 'drain' })
      const ended = (x: TestTrainer) => stateOf(x).ending === 'over' && w.init.strategy.settled(x.state)
      t.ok(
        w.run(() => w.alive.every(ended), 100_000),
        `${strategy}: all end`
      )
      const expected = model(w)
      for (const x of w.alive) t.same(Array.from(x.arenas.parameters), expected)
      t.ok(
        expected.every(v => v > 0.1),
        `${strategy}: ${expected}`
      )
      const clocks = w.alive.flatMap(x => [...stateOf(x).owned.values()].map(o => o.clock))
      t.same(clocks, [updates, updates], strategy)
    }
  }
})

t.test('invalid options and malformed messages change nothing', async t => {
  t.throws(() => strategyNamed('softsync').create({ rule: 'new' }), { name: 'InvalidParametersError', message: /stale, fixed/ })
  t.throws(() => strategyNamed('easgd').create({ momentum: 0.5 }), { name: 'InvalidParametersError', message: /no option 'momentum'/ })
  const rng = createRng(`${seed}/hostile`)
  const w = world('softsync', 2, 'hostile', { steps: 0 })
  for (let i = 0; i < 3000; i++) {
    const body = Uint8Array.from({ length: rng.int(4) === 0 ? rng.int(40) : 25 }, () => (rng.int(3) === 0 ? rng.int(10) : rng.int(256)))
    stateOf(w.trainers.get('t00')!).incoming.length = 0
    w.init.strategy.step(w.trainers.get('t00')!.state, { type: 'message', from: `x${rng.int(5)}`, body }, { now: 0, random: rng })
  }
  t.ok(w.trainers.get('t00')!.arenas.parameters.every(x => x === 0))
})
