// How --balance chooses a split, and the settings that it accepts. replicas.test.ts trains with it.

import t from 'tap'
import { createRng, InvalidParametersError } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import { type JobFlags, jobSpec } from '../../../library/job-spec.ts'
import type { Engine } from '../../../training/engines/engine.ts'
import { checkBalance } from '../../../training/job/checks.ts'
import { planTrial, runTrial } from '../../../training/job/prepare/trial.ts'
import { apportion, samplesOfShares, stepUnits } from '../../../training/job/step-units.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { BatchSlices } from '../../../training/trainer/loops/batch-slices.ts'
import { SplitPlanner, timingOf } from '../../../training/trainer/loops/split-planner.ts'
import { engineWith } from '../engines/partial-engine.ts'

/** The milliseconds that a rank needs for its share in a period. */
type Cost = (share: number, rank: number, period: number) => number

/** Returns the split after each of `periods` periods of 20 steps, whose times vary by the fraction `noise`. */
function splits(total: number, world: number, periods: number, cost: Cost, noise = 0, fixedMs: number[] = []): (readonly number[])[] {
  const rng = createRng('balance')
  let shares: readonly number[] = apportion(total, new Array(world).fill(1))
  const planner = new SplitPlanner(shares)
  return Array.from({ length: periods }, (_, period) => {
    const times = shares.map((share, rank) => Array.from({ length: 20 }, () => cost(share, rank, period) * Math.exp(noise * rng.normal())))
    shares = planner.next(times.map((own, rank) => ({ ...timingOf(own), fixedMs: fixedMs[rank] })))
    return shares
  })
}

const changes = (all: (readonly number[])[]): number => all.filter((shares, i) => i > 0 && `${shares}` !== `${all[i - 1]}`).length

t.test('shares follow the weights, are rounded in favour of the step time, and keep a minimum', async t => {
  t.same(apportion(96, [3, 1]), [72, 24])
  t.same(apportion(27, [10, 1]), [25, 2], 'a third sample would make the slow rank the last to finish')
  t.same(apportion(20, [1000, 1, 1]), [16, 2, 2])
  t.same(apportion(4, [9, 1, 1]), [2, 1, 1])
  t.same(apportion(10, [1, 1, 1, 1]), [3, 3, 2, 2])
})

t.test("a script's shares are whole ranks, batches or groups", async t => {
  const sharesOf = (samples: number, script: Parameters<typeof stepUnits>[2]) => {
    const units = stepUnits(samples, 2, script)
    return samplesOfShares(apportion(units.count, [100, 1], units.least), units, samples)
  }
  t.same(sharesOf(24, { ranks: 4 }), [18, 6])
  t.same(sharesOf(4, { ranks: 4 }), [3, 1])
  t.same(sharesOf(12, { groupSize: 4 }), [8, 4])
  t.same(sharesOf(32, { wholeBatches: 4 }), [24, 8])
  t.same(sharesOf(12, {}), [10, 2])
})

t.test('the slices of all ranks cover each epoch once, in micro-batches within the limit, whatever the shares are', async t => {
  const rng = createRng('slices')
  const faults: string[] = []
  for (let round = 0; round < 200; round++) {
    const [world, globalBatch, maxBatch, count] = [1 + rng.int(5), 1 + rng.int(40), 1 + rng.int(9), 40 + rng.int(60)]
    const shares = Array.from({ length: count + 1 }, () =>
      apportion(
        globalBatch,
        Array.from({ length: world }, () => 0.01 + rng.float())
      )
    )
    const init = {
      spec: { globalBatch, maxBatch, accumulate: 1 },
      count,
      world,
      backups: 0,
      balancer: { sharesAt: (step: number) => shares[step] }
    }
    const ranks = Array.from({ length: world }, (_, rank) => new BatchSlices({ ...init, rank }))
    let covered = 0
    for (let at = { step: 0, epoch: 0, position: 0 }; at.epoch === 0; at = { step: at.step + 1, ...ranks[0].after(at) }) {
      for (const { start, end, pieces = 0 } of ranks.map(rank => rank.next(at))) {
        if (start !== covered || end < start || end - start > pieces * maxBatch) faults.push(`round ${round}, step ${at.step}`)
        covered = end
      }
      if (covered !== Math.min(count, (at.step + 1) * globalBatch)) faults.push(`round ${round}: step ${at.step} ends at ${covered}`)
    }
  }
  t.same(faults, [])
})

t.test('a trainer that is three times slower costs under 15 % after one period, despite noise and a fixed cost per step', async t => {
  for (const world of [2, 4, 32]) {
    const cost: Cost = (share, rank) => (rank === 1 ? 3 : 1) * (3 + share)
    const ideal = (64 / cost(64, 0, 0)) * (world - 1 + 1 / 3)
    const all = splits(64 * world, world, 200, cost, 0.05)
    const worst = Math.min(...all.map(shares => (64 * world) / Math.max(...shares.map((share, rank) => cost(share, rank, 0)))))
    t.ok(worst > 0.85 * ideal, `${world} trainers reach ${worst / ideal}`)
    t.ok(changes(all) <= 4, `the split changed ${changes(all)} times`)
  }
})

t.test('a known fixed part gives the best split after one period, and a wrong one only delays it', async t => {
  const lossOf = (shares: readonly number[], cost: Cost) => {
    const stepMs = (first: number) => Math.max(cost(first, 0, 0), cost(128 - first, 1, 0))
    return stepMs(shares[0]) / Math.min(...Array.from({ length: 125 }, (_, i) => stepMs(2 + i))) - 1
  }
  const withFixedPart: Cost = (share, rank) => (1 + rank) * (64 + share)
  t.ok(lossOf(splits(128, 2, 1, withFixedPart)[0], withFixedPart) > 0.2)
  t.ok(lossOf(splits(128, 2, 1, withFixedPart, 0, [64, 128])[0], withFixedPart) < 0.03)
  const proportional: Cost = (share, rank) => (1 + rank) * share
  for (const first of [0, 30, 1000]) {
    for (const second of [0, 60, 1000, Number.NaN]) {
      const all = splits(128, 2, 8, proportional, 0, [first, second])
      t.ok(lossOf(all[7], proportional) < 0.07, `fixed parts of ${first} and ${second} ms give ${all.join(' ')}`)
    }
  }
})

t.test('the split follows a lasting change of speed, and ignores noise and a short disturbance', async t => {
  const slowFrom =
    (first: number, end: number): Cost =>
    (share, rank, period) =>
      share * (rank === 0 && period >= first && period < end ? 3 : 1)
  const lasting = splits(128, 2, 30, slowFrom(5, 15))
  t.same([lasting[4], lasting[6], lasting[17]].join(' '), '64,64 32,96 64,64')
  t.equal(changes(splits(128, 2, 30, slowFrom(5, 6))), 0)
  t.ok(changes(splits(128, 2, 500, share => share, 0.2)) <= 2)
})

t.test('the split does not oscillate around the size at which another micro-batch begins', async t => {
  const all = splits(128, 2, 300, (share, rank) => (rank === 0 ? share + 25 * Math.ceil(share / 70) : 1.3 * share + 30))
  t.ok(changes(all) <= 20, `the split changed ${changes(all)} times in 300 periods`)
})

const base: JobFlags = { model: 'lenet', data: 'digits?train=64&test=4', globalBatch: 16, balance: true }

t.test('with --balance, --batch limits the micro-batches, and a resumed run keeps both until they are turned off', async t => {
  const earlier = jobSpec({ ...base, batch: 4 }, '/')
  t.match(earlier, { balance: true, globalBatch: 16, maxBatch: 4, batch: undefined })
  t.same(jobSpec({}, '/', earlier), earlier)
  t.same(jobSpec({ batch: 8 }, '/', earlier), { ...earlier, maxBatch: 8 })
  t.same(jobSpec({ balance: false }, '/', earlier), jobSpec({ ...base, balance: undefined }, '/'))
})

t.test('settings that an unequal split would change are refused', async t => {
  const refused: [JobFlags, RegExp][] = [
    [{ globalBatch: undefined, trainers: 2 }, /needs --global-batch/],
    [{ strategy: 'gossip' }, /--strategy gossip/],
    [{ strategy: 'diloco' }, /--strategy diloco/],
    [{ backupWorkers: 1 }, /--backup-workers/],
    [{ aggregate: 'median' }, /--aggregate/],
    [{ strategyOption: { 'trainer-momentum': 0.9 } }, /trainer-momentum/],
    [{ deterministic: true }, /--deterministic/]
  ]
  for (const [flags, message] of refused) {
    t.throws(() => checkBalance(jobSpec({ ...base, ...flags }, '/')), { name: 'InvalidParametersError', message })
  }
  t.throws(() => checkBalance({ strategy: 'allreduce', maxBatch: 4 }), /maxBatch applies only/)
  t.doesNotThrow(() => checkBalance(jobSpec({ ...base, codec: 'fp16', syncBatchNorm: true, accumulate: 2 }, '/')))
})

t.test('a model with a fixed batch dimension is refused when the job is submitted', async t => {
  const dataset = await openDataset(base.data!)
  const outcome = { lossSum: 0, denominator: 0, correct: 0, computeMs: 0 }
  const engine: Partial<Engine> = {
    ...{ layout: { total: 1, parameters: [] }, statistics: { total: 0, parameters: [] }, initialize() {}, start() {} },
    forward: async () => outcome,
    async forwardBackward({ count }) {
      if (count !== 8) throw new InvalidParametersError('cannot reshape to [8, -1]')
      return outcome
    }
  }
  const trial = async (balance: boolean) =>
    runTrial(await planTrial(resolveSpec(jobSpec({ ...base, balance }, '/')), dataset, 2), engineWith(engine))
  await t.resolves(trial(false))
  await t.rejects(trial(true), {
    name: 'InvalidParametersError',
    message: /^--balance needs a model .* a batch of 7 fails: cannot reshape/
  })
})
