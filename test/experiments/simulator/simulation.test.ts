import t from 'tap'
import {
  modelledWorkload,
  parseDelay,
  parseNetwork,
  realWorkload,
  type SimulationInit,
  type SimulationResult,
  simulate
} from '../../../experiments/simulator/index.ts'
import { type ExchangeStrategy, strategyNamed } from '../../../training/strategies/index.ts'

const modelled = (strategy: string, more: Partial<SimulationInit> = {}): Promise<SimulationResult> =>
  simulate({
    strategy: strategyNamed(strategy),
    trainers: 8,
    workload: modelledWorkload({ size: 100_000, samples: 50_000 }),
    batch: 32,
    budget: 6400,
    maxTime: 600_000,
    computeMs: 10,
    seed: 7,
    network: parseNetwork('10gbe'),
    ...more
  })

const real = (lr = 0.02, weightDecay = 0) =>
  realWorkload({
    model: 'mlp?hidden=16',
    data: 'digits?train=600&test=100',
    seed: 3,
    optimizer: { name: 'sgd', momentum: 0.9, weightDecay },
    lr
  })

/** One strategy of each kind: collectives, rounds, push-sum and neighbour averaging. Each algorithm's guarantees have their own tests. */
const kinds = ['allreduce', 'local-sgd', 'diloco', 'gossip', 'sgp', 'osgp', 'ad-psgd', 'd-psgd']

for (const name of kinds) {
  t.test(`${name}: a run is a function of its seed`, async t => {
    const delay = parseDelay('lognormal:0.5')
    const [a, b, other] = await Promise.all([modelled(name, { delay }), modelled(name, { delay }), modelled(name, { delay, seed: 8 })])
    t.equal(a.hash, b.hash)
    t.equal(a.time, b.time)
    t.equal(a.wire, b.wire)
    t.not(a.hash, other.hash)
    t.equal(a.samples, 6400, 'every sample is trained once')
    t.notOk(a.incomplete)
  })

  t.test(`${name}: real gradients give the same model from the same seed, and it learns`, async t => {
    const run = async () => {
      const workload = await real()
      const result = await simulate({
        strategy: strategyNamed(name),
        trainers: 4,
        workload,
        batch: 16,
        budget: 2400,
        computeMs: 10,
        seed: 3,
        network: parseNetwork('10gbe'),
        delay: parseDelay('exponential'),
        evaluateEvery: 800
      })
      await workload.close()
      return result
    }
    const [a, b] = [await run(), await run()]
    t.equal(a.hash, b.hash)
    t.equal(a.final?.loss, b.final?.loss)
    t.equal(a.final?.consensus, b.final?.consensus)
    t.ok((a.final?.accuracy ?? 0) > 0.2, `accuracy ${a.final?.accuracy}`)
  })

  t.test(`${name}: every sample is accounted for while trainers die, leave and join`, async t => {
    const churn = {
      events: [
        { time: 60, event: 'kill' as const, slot: 2 },
        { time: 700, event: 'join' as const, slot: 2 },
        { time: 900, event: 'leave' as const, slot: 5 }
      ]
    }
    const budget = 64_000
    const a = await modelled(name, { churn, detection: 100, budget })
    const b = await modelled(name, { churn, detection: 100, budget })
    t.equal(a.hash, b.hash)
    t.equal(a.samples + a.lostSamples, budget)
    if (!strategyNamed(name).rounds) t.equal(a.lostSamples, 0)
    t.equal(a.churned, 3)
    t.notOk(a.incomplete)
    const born = await modelled(name, { churn: { mtbf: 3000, repair: 500 }, detection: 100, budget })
    t.ok(born.churned > 0)
    t.equal(born.samples + born.lostSamples, budget)
    if (!strategyNamed(name).synchronous) t.ok(born.time < 2 * ((budget / 8 / 32) * 10), `in no more than the time of fewer: ${born.time}`)
  })
}

for (const name of ['allreduce', 'gossip', 'sgp', 'ad-psgd', 'd-psgd', 'softsync', 'easgd']) {
  t.test(`${name}: if all trainers die, their replacements restart from the last checkpoint`, async t => {
    const events = [
      ...[0, 1].map(slot => ({ time: 900, event: 'kill' as const, slot })),
      ...[0, 1].map(slot => ({ time: 1000 + slot, event: 'join' as const, slot }))
    ]
    const { incomplete, samples, updates, time } = await modelled(name, {
      trainers: 2,
      churn: { events },
      detection: 100,
      checkpointEvery: 640
    })
    t.notOk(incomplete)
    t.equal(samples, 6400)
    const lost = name === 'allreduce' ? (time - 1100) / 10 - 100 : updates * (name === 'softsync' ? 1 : 2) - 200
    t.ok(lost > -100 && lost < 30, `what came after the checkpoint is done again: ${lost} updates`)
  })
}

t.test('weight decay is included when shard owners apply the gradients', async t => {
  const loss = async (weightDecay: number) => {
    const workload = await real(0.02, weightDecay)
    const init = { strategy: strategyNamed('softsync'), trainers: 2, workload, batch: 16, budget: 64, computeMs: 10, seed: 3 }
    const { final } = await simulate(init)
    await workload.close()
    return final?.loss
  }
  t.not(await loss(1), await loss(0))
})

t.test('a run is abandoned if its trainers keep dying before they make progress', async t => {
  const { incomplete, churned } = await modelled('allreduce', { churn: { mtbf: 50, repair: 50 }, detection: 100, computeMs: 1000 })
  t.ok(incomplete)
  t.ok(churned > 1000, `${churned}`)
})

t.test('synchronous trainers all wait for a straggler, gossiping ones do not', async t => {
  const delay = parseDelay('straggler:5')
  const together = await modelled('allreduce', { delay })
  const apart = await modelled('gossip', { delay })
  t.ok(together.time > 4 * apart.time, `${together.time} against ${apart.time} ms`)
  const [slow, fast] = together.trainers
  t.ok(slow!.accounts.compute > 4.9 * fast!.accounts.compute)
  t.ok(fast!.accounts.idle > 0.7 * together.time)
})

t.test('an update of softsync that sums the gradients of many trainers counts once', async t => {
  const updates = async (n: number) => (await modelled('softsync', { options: { n } })).updates
  t.same([await updates(8), await updates(2), await updates(1)], [200, 50, 25])
})

t.test('a receiver that many send to is a bottleneck, and so is a sender', async t => {
  // Ring neighbours share no network card, so at half the bandwidth the exchange takes twice as long.
  const far = { name: 'n', latency: [0, 0] as [number, number], framing: false }
  const twoSteps = { computeMs: 0, budget: 2 * 8 * 32 }
  const fast = await modelled('allreduce', { network: { ...far, gbps: 2 }, ...twoSteps })
  const slow = await modelled('allreduce', { network: { ...far, gbps: 1 }, ...twoSteps })
  t.ok(Math.abs(slow.time / fast.time - 2) < 1e-9)
  const link = { from: 0, to: 1, gbps: 0.5 }
  const one = await modelled('allreduce', { network: { ...far, gbps: 1, links: [link] }, ...twoSteps, options: { algorithm: 'ring' } })
  t.ok(one.time > slow.time, 'one slow link holds the ring up')
  const pieces = { ...{ algorithm: 'ring' }, segment: 100 }
  const cut = await modelled('allreduce', { network: { ...far, gbps: 1, links: [link] }, ...twoSteps, options: pieces })
  t.ok(cut.time > 1.5 * slow.time, `also where it takes many small pieces: ${cut.time} and ${slow.time} ms`)
})

t.test('strategies are told which floats are running statistics', async t => {
  const told: (number | undefined)[] = []
  const strategy: ExchangeStrategy<any> = {
    ...strategyNamed('allreduce'),
    step(state, event, env) {
      if (event.type === 'group') told.push(event.group.statistics)
      return strategyNamed('allreduce').step(state, event, env)
    }
  }
  const workload = { ...modelledWorkload({ size: 100, samples: 64 }), statistics: 10 }
  await modelled('allreduce', { strategy, workload, trainers: 2, budget: 64 })
  t.same(told, [10, 10])
})

t.test('a far too high learning rate is reported as divergence', async t => {
  const workload = await real(500)
  const result = await simulate({
    strategy: strategyNamed('allreduce'),
    trainers: 2,
    workload,
    batch: 16,
    budget: 2400,
    computeMs: 1,
    seed: 1
  })
  await workload.close()
  t.ok(result.diverged)
  t.ok(result.samples < 2400)
})

t.test('an interrupted simulation reports that, and an invalid one is refused', async t => {
  await t.rejects(modelled('gossip', { budget: 10_000_000, signal: AbortSignal.abort() }), { name: 'AbortedError' })
  await t.rejects(modelled('gossip', { trainers: 0 }), { name: 'InvalidParametersError' })
  await t.rejects(modelled('gossip', { batch: 0 }), { name: 'InvalidParametersError' })
})

t.test('ssp: the model includes the last gradients, even if some trainers got no final batch', async t => {
  const lossAfter = async (batches: number) => {
    const workload = await real()
    const init = { options: { s: 0 }, trainers: 4, workload, batch: 16, budget: 16 * batches, computeMs: 10, seed: 7 }
    const { final } = await simulate({ strategy: strategyNamed('ssp'), ...init, network: parseNetwork('10gbe') })
    await workload.close()
    return final!.loss
  }
  t.not(await lossAfter(22), await lossAfter(20))
})

t.test('a run that ends within an averaging round reports the samples that its ranks trained, not those of the fastest rank', async t => {
  const result = await modelled('local-sgd', { options: { h: 20 }, delay: parseDelay('straggler:5'), maxTime: 150 })
  t.ok(result.incomplete)
  t.equal(result.samples, 32 * result.trainers.reduce((steps, trainer) => steps + trainer.steps, 0))
})

t.test('a run waits for the last local steps of its slowest rank', async t => {
  // Each rank has 25 steps in one round, and the straggler takes 1,000 ms for each.
  const result = await modelled('diloco', { delay: parseDelay('straggler:100') })
  t.same([result.samples, result.incomplete], [6400, false])
  t.same(new Set(result.trainers.map(trainer => trainer.steps)), new Set([25]))
  t.ok(result.time >= 25_000, `${result.time} ms`)
})

t.test('the updates are those of one model, whether its replicas meet in rounds or asynchronously', async t => {
  // Eight trainers take 200 steps in all.
  for (const name of ['allreduce', 'diloco', 'gossip', 'async-diloco', 'easgd']) t.equal((await modelled(name, {})).updates, 25, name)
})
