import t from 'tap'
import type { TestTrainer } from './harness.ts'
import { all, model, names, SIZE, seed, stateOf, world } from './shards.ts'

t.comment('seed', seed)

for (const strategy of all) {
  t.test(`${strategy}: training continues while owners die, join and leave, and messages are lost`, async t => {
    for (let round = 0; round < 2; round++) {
      // Steps take longer when messages are lost. Otherwise the others would take thousands while one trainer waits to retry.
      const w = world(strategy, 4, `faults/${round}`, round === 0 ? {} : { loss: 0.02, computeTime: () => 20, latency: 0.4 })
      const alive = () => w.alive.map(x => x.name)
      const tell = (dead: string[]) => {
        for (const name of alive()) w.at(w.init.rng.float(), () => w.give(name, { type: 'peers', alive: alive(), dead }))
      }
      const further = (steps: number) => {
        const before = w.alive.map(x => x.applied)
        return w.run(() => w.alive.every((x, i) => x.applied >= before[i] + steps), 100_000)
      }
      t.ok(further(10))
      const clocks = () => Math.max(...w.alive.flatMap(x => [...stateOf(x).owned.values()].map(o => o.clock)))
      const before = clocks()
      w.kill('t01')
      tell(['t01'])
      t.ok(further(10), `round ${round}: after a death`)
      t.ok(clocks() >= before, 'clocks keep advancing')
      w.add('t04')
      w.group(1, ['t04'], () => 0, names(4))
      tell([])
      t.ok(
        w.run(() => w.trainers.get('t04')!.applied >= 10),
        `round ${round}: a joining trainer takes part`
      )
      t.ok(further(5))
      w.give('t02', { type: 'leave' })
      t.ok(
        w.run(() => w.init.strategy.settled(w.trainers.get('t02')!.state), 100_000),
        `round ${round}: it hands on what it has`
      )
      w.kill('t02')
      tell(['t02'])
      t.ok(further(10), `round ${round}: after a leave`)
      for (const x of w.alive) x.lastStep = x.applied
      const quiet = () =>
        w.alive.every(x => stateOf(x).requests.length === 0 && [...stateOf(x).owned.values()].every(o => o.rebuilding === undefined))
      t.ok(w.run(quiet, 100_000))
      t.ok(
        model(w).every(v => v > -2 && v < 6),
        `round ${round}: every shard has an owner: ${model(w)}`
      )
      t.equal(new Set(w.alive.flatMap(x => [...stateOf(x).owned.keys()])).size, 8)
    }
  })
}

for (const strategy of ['softsync', 'ssp']) {
  t.test(`${strategy}: pairs of trainers join almost simultaneously until no initial member is left, and then one has no data`, async t => {
    const w = world(strategy, 3, 'replaced', { loss: 0.02, rate: 0.01 })
    const random = w.init.rng.fork('victims')
    const tell = (dead: string[]) => {
      const alive = () => w.alive.map(x => x.name)
      for (const name of alive()) w.at(random.float(), () => w.give(name, { type: 'peers', alive: alive(), dead }))
    }
    const kill = (x: TestTrainer) => {
      w.kill(x.name)
      tell([x.name])
    }
    const step = (trainers: TestTrainer[], steps: number) => {
      const before = trainers.map(x => x.applied)
      return w.run(() => trainers.every((x, i) => x.applied >= before[i] + steps), 300_000)
    }
    t.ok(step(w.alive, 5))
    let next = 3
    for (let round = 0; round < 3; round++) {
      kill(w.alive[random.int(w.alive.length)])
      const came = [0, 1].slice(0, round < 2 ? 2 : 1).map(() => {
        const x = w.add(`t0${next++}`)
        w.group(1, [x.name], () => 0, names(3))
        tell([])
        return x
      })
      t.ok(step(came, 5), `round ${round}: the joiners train`)
      if (round > 0) kill(w.trainers.get(names(3).find(name => !w.trainers.get(name)!.dead) ?? came[0].name)!)
      t.ok(step(w.alive, 5), `round ${round}: and so do all`)
    }
    const [resting, ...others] = w.alive
    resting.lastStep = resting.applied + 1
    t.ok(step(others, 20), 'no trainer waits for an idle one')
    kill(others[0])
    t.ok(step(others.slice(1), 20), 'nor does who owns a shard after its owner died')
  })
}

for (const strategy of ['softsync', 'ssp', 'easgd']) {
  t.test(`${strategy}: a shard that joining trainers take over contains every update once`, async t => {
    const options = strategy === 'softsync' ? { n: 0 } : strategy === 'easgd' ? { t: 1 } : {}
    const w = world(strategy, 3, 'once', { options, latency: 0.4, rate: 0.01 })
    let trainers = 3
    for (; trainers < 9; trainers++) {
      const before = w.alive.map(x => x.applied)
      t.ok(w.run(() => w.alive.every((x, i) => x.applied >= before[i] + 3)))
      const { name } = w.add(`t0${trainers}`)
      w.group(1, [name], () => 0, names(3))
      const alive = w.alive.map(x => x.name)
      for (const one of alive) w.give(one, { type: 'peers', alive, dead: [] })
    }
    for (const x of w.alive) x.lastStep = x.applied + 5
    t.ok(w.run(() => w.alive.every(x => x.applied === x.lastStep && stateOf(x).requests.length === 0)))
    const pushes = w.alive.reduce((sum, x) => sum + x.applied, 0)
    const clocks = w.alive.flatMap(x => [...stateOf(x).owned.values()].map(o => o.clock))
    t.same(clocks, new Array(8).fill(pushes))
  })
}

t.test('the gap of SSP stays within s when owners die', async t => {
  for (const s of [0, 2]) {
    let most = 0
    const trainers: TestTrainer[] = []
    const w = world('ssp', 6, `gap/${s}`, {
      options: { s, shards: 1 },
      computeDelay(x, step) {
        most = Math.max(most, step - 1 - Math.min(...trainers.filter(other => !other.dead).map(other => other.applied)))
        return (x.name === 't00' ? 8 : 1) * (0.5 + x.rng.float())
      }
    })
    trainers.push(...w.alive)
    for (let round = 0; round < 3; round++) {
      const before = w.alive.map(x => x.applied)
      t.ok(w.run(() => w.alive.every((x, i) => x.applied >= before[i] + 6)))
      const owner = w.alive.find(x => stateOf(x).owned.size > 0)!
      w.kill(owner.name)
      for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead: [owner.name] })
    }
    t.ok(w.run(() => w.alive.every(x => x.applied >= 30)))
    t.equal(most, s)
  }
})

t.test('a leaving trainer hands over its shards with their optimizer state and every update', async t => {
  for (const strategy of all) {
    const w = world(strategy, 4, 'leaves', {
      minimum: () => 1,
      rate: strategy === 'fasgd' ? 0.002 : 0.1,
      options: strategy === 'softsync' ? { n: 0, momentum: 0.5 } : {}
    })
    for (const name of ['t02', 't00', 't03']) {
      const before = w.alive.map(x => x.applied)
      t.ok(w.run(() => w.alive.every((x, i) => x.applied >= before[i] + 200)))
      const updates = () => {
        const found = new Array<number>(8).fill(0)
        for (const x of w.alive) for (const [shard, o] of stateOf(x).owned) if (o.rebuilding === undefined) found[shard] = o.updates
        return found
      }
      const had = updates()
      const leaver = w.trainers.get(name)!
      w.give(name, { type: 'leave' })
      t.ok(w.run(() => w.init.strategy.settled(leaver.state), 100_000))
      w.kill(name)
      for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead: [name] })
      const after = updates()
      t.ok(
        after.every((n, shard) => n >= had[shard]!),
        `${strategy}: ${after}, ${had} before ${name} left`
      )
      let most = 0
      const steps = w.alive.map(x => x.applied)
      w.run(() => {
        most = Math.max(most, ...model(w).map(v => (Number.isNaN(v) ? 0 : Math.abs(v - 1))))
        return w.alive.every((x, i) => x.applied >= steps[i] + 10)
      })
      t.ok(most < 0.05, `${strategy}: ${most} from the minimum after ${name} left`)
    }
  }
})

t.test('a trainer that once owned other shards does not restore their old values', async t => {
  for (const strategy of all.filter(name => name !== 'fasgd')) {
    const w = world(strategy, 3, 'once', { minimum: () => 1, rate: 0.1 })
    // Initial members start before their channels are open, so the first sees no peers and takes all shards.
    w.give('t00', { type: 'peers', alive: ['t00'], dead: [] })
    t.ok(w.run(() => w.trainers.get('t00')!.applied >= 2))
    const tell = (dead: string[]) => {
      for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead })
    }
    tell([])
    t.ok(w.run(() => w.alive.every(x => x.applied >= 300)))
    for (const name of ['t01', 't02']) {
      w.kill(name)
      tell([name])
      let most = 0
      const steps = w.alive.map(x => x.applied)
      w.run(() => {
        most = Math.max(most, ...model(w).map(v => (Number.isNaN(v) ? 0 : Math.abs(v - 1))))
        return w.alive.every((x, i) => x.applied >= steps[i] + 10)
      })
      // AdaGrad's sums are lost with an owner, which makes the next step large.
      t.ok(most < 0.2, `${strategy}: ${most} from the minimum after ${name} died`)
    }
  }
})

t.test('SSP continues after a failure, even if more shards wait for the dead trainer than can be answered at once', async t => {
  for (const s of [0, 3]) {
    const w = world('ssp', 4, `answers/${s}`, { options: { s, shards: 32, slots: 2 }, size: 64 })
    t.ok(w.run(() => w.alive.every(x => x.applied >= 5)))
    w.kill('t01')
    for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead: ['t01'] })
    const until = w.time + 60_000
    const before = w.alive.map(x => x.applied)
    w.run(() => w.time > until || w.alive.every((x, i) => x.applied >= before[i] + 20))
    t.ok(w.time < until, `s ${s}`)
  }
})

t.test('a shard whose owner died is restored from the newest copy', async t => {
  const w = world('softsync', 4, 'newest', { options: { shards: 1, momentum: 0 }, steps: 25 })
  t.ok(w.run(() => w.alive.every(x => x.applied === 25 && stateOf(x).requests.length === 0)))
  const owner = w.alive.find(x => stateOf(x).owned.size > 0)!
  const newest = Math.max(...w.alive.filter(x => x !== owner).map(x => stateOf(x).clocks[0]))
  w.kill(owner.name)
  for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead: [owner.name] })
  t.ok(w.run(() => w.alive.some(x => stateOf(x).owned.get(0) !== undefined && stateOf(x).owned.get(0)!.rebuilding === undefined)))
  const next = w.alive.find(x => stateOf(x).owned.size > 0)!
  t.equal(stateOf(next).owned.get(0)!.clock, newest)
  const holder = w.alive.find(x => stateOf(x).clocks[0] === newest)!
  t.same(next.arenas.state.slice(0, SIZE), holder.arenas.state.slice(SIZE, 2 * SIZE))
})
