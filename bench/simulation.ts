// `npm run bench -- simulation [--messages N] [--batch N] [--samples N] [--strategy NAME]` measures the cost of simulated training. It runs
// 1,000 trainers with modelled gradients until N messages have been sent, then 64 trainers with a real MLP, and reports the fraction of the
// time spent in the engine.
import { parseArgs } from 'node:util'
import { openDataset } from '../datasets/index.ts'
import { modelledWorkload, parseDelay, parseNetwork, realWorkload, rememberSamples, simulate } from '../experiments/simulator/index.ts'
import { strategyNamed } from '../training/strategies/index.ts'

const { values } = parseArgs({
  options: {
    messages: { type: 'string', default: '1000000' },
    batch: { type: 'string', default: '256' },
    samples: { type: 'string', default: '196608' },
    strategy: { type: 'string', default: 'gossip' }
  }
})

const strategy = strategyNamed(values.strategy)
const common = { seed: 1, delay: parseDelay('lognormal:0.5'), network: parseNetwork('10gbe'), strategy }

{
  const trainers = 1000
  // A gossip step sends a push-sum message, its offer, an acknowledgement and a confirmation.
  const budget = Math.ceil(Number(values.messages) / 4) * 32
  const workload = modelledWorkload({ size: 1_000_000, samples: budget })
  const start = performance.now()
  const cpu = process.cpuUsage()
  const { messages, events, time } = await simulate({ ...common, trainers, workload, batch: 32, budget, computeMs: 50 })
  const { user, system } = process.cpuUsage(cpu)
  console.log(
    `modelled: ${trainers} trainers, ${messages} messages, ${events} events, ${(time / 1000).toFixed(1)} virtual s in ` +
      `${((performance.now() - start) / 1000).toFixed(1)} s (${((user + system) / 1e6).toFixed(1)} s of CPU)`
  )
}

{
  const trainers = 64
  const batch = Number(values.batch)
  const data = 'digits?train=20000&test=1000'
  const dataset = rememberSamples(await openDataset(data))
  // Generating the samples is excluded from the measurement.
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  for (const split of [dataset.train, dataset.test]) {
    const ids = Array.from({ length: split.count }, (_, i) => i)
    split.read(ids, new Float32Array(ids.length * size), new Int32Array(ids.length))
  }
  const workload = await realWorkload({
    model: 'mlp?hidden=256,256',
    data,
    dataset,
    seed: 1,
    optimizer: { name: 'sgd', momentum: 0.9 },
    lr: 0.01
  })
  const start = performance.now()
  const { updates } = await simulate({ ...common, trainers, workload, batch, budget: Number(values.samples), computeMs: 10 })
  const wall = performance.now() - start
  console.log(
    `real: ${trainers} trainers, MLP of ${workload.size} parameters, batch ${batch}: ${updates} updates in ${(wall / 1000).toFixed(1)} s, ` +
      `${((100 * workload.engineMs) / wall).toFixed(0)} % of it in the engine`
  )
  await workload.close()
}
