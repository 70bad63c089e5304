// Simulates backup workers, to test the cost of a straggler with and without them, and that every sample counts once.
import t from 'tap'
import { modelledWorkload, parseDelay, parseNetwork, realWorkload, simulate } from '../../../experiments/simulator/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'

const run = { trainers: 4, batch: 16, computeMs: 10, seed: 5, delay: parseDelay('straggler:5'), network: parseNetwork('10gbe') }
const strategy = strategyNamed('allreduce')

t.test('one backup worker hides a straggler, also across epoch boundaries', async t => {
  const times = []
  for (const backups of [0, 1]) {
    const workload = modelledWorkload({ size: 10_000, samples: 1000 })
    const result = await simulate({ ...run, strategy, workload, budget: 2500, options: { 'backup-workers': backups }, maxTime: 600_000 })
    t.equal(result.samples, 2500)
    times.push(result.time)
  }
  t.ok(times[0]! > 2 * times[1]!, `${times[0]} and ${times[1]} ms`)
})

t.test('four trainers that exclude a straggler learn as much as three without one', async t => {
  const train = async (trainers: number, backups: number) => {
    const workload = await realWorkload({
      ...{ model: 'mlp?hidden=16', data: 'digits?train=600&test=100', seed: 6 },
      ...{ optimizer: { name: 'sgd', momentum: 0.9 }, lr: 0.02 }
    })
    const options = { 'backup-workers': backups }
    const { samples, final } = await simulate({ ...run, trainers, strategy, workload, budget: 2400, options })
    await workload.close()
    t.equal(samples, 2400)
    return final!
  }
  const [four, three] = [await train(4, 1), await train(3, 0)]
  t.equal(four.updates, three.updates)
  t.equal(four.consensus, 0)
  t.ok(Math.abs(four.loss - three.loss) < 0.02, `${four.loss} and ${three.loss}`)
})
