// What the simulator shares with real jobs: kept local steps, balancing and overlap. The expected values are calculated.
import t from 'tap'
import {
  type ChurnEvent,
  modelledWorkload,
  parseDelay,
  parseNetwork,
  realWorkload,
  type SimulationInit,
  simulate,
  strategyNamed
} from '../../../experiments/simulator/index.ts'

const run = (name: string, more: Partial<SimulationInit>) => {
  const workload = modelledWorkload({ size: 1000, samples: 100_000 })
  return simulate({
    strategy: strategyNamed(name),
    trainers: 2,
    workload,
    batch: 10,
    budget: 2000,
    computeMs: 10,
    seed: 1,
    detection: 0,
    ...more
  })
}
const change = (event: ChurnEvent['event'], slot: number) => ({ events: [{ time: 305, event, slot }] })

t.test("a change of the group repeats no step, and a failure loses only the dead trainer's samples", async t => {
  for (const [event, slot, lost] of [
    ['kill', 1, 300],
    ['leave', 1, 0],
    ['join', 2, 0]
  ] as const) {
    const { samples, lostSamples, trainers } = await run('diloco', { churn: change(event, slot), budget: 1800 })
    t.same([samples, lostSamples], [1800 - lost, lost], event)
    t.equal(
      trainers.reduce((sum, { steps }) => sum + steps, 0),
      180
    )
  }
})

t.test('a round that a join cuts short ends at the plain mean of the local steps', async t => {
  const parametersAfterRound = async (name: string, more: Partial<SimulationInit>) => {
    const workload = await realWorkload({
      model: 'mlp?hidden=4',
      data: 'digits?train=100&test=10',
      seed: 1,
      optimizer: { name: 'sgd' },
      lr: 0.1
    })
    t.teardown(() => workload.close())
    const first = workload.open()
    const unused = [first]
    await run(name, {
      workload: { ...workload, open: () => unused.pop() ?? workload.open() },
      delay: parseDelay('straggler:2'),
      maxTime: 610,
      ...more
    })
    return first.arenas!.parameters
  }
  const mean = await parametersAfterRound('local-sgd', { options: { h: 30 } })
  for (const name of ['diloco', 'streaming-diloco']) {
    const found = await parametersAfterRound(name, { options: { h: 400 }, churn: change('join', 2) })
    t.ok(
      found.every((value, i) => Math.abs(value - mean[i]!) < 1e-6),
      name
    )
  }
})

t.test('runs end although changes interrupt the end of a round', async t => {
  const rough = { trainers: 4, churn: { mtbf: 1500, repair: 200 }, network: parseNetwork('5-20ms/1gbps'), delay: parseDelay('exponential') }
  for (const name of ['diloco', 'streaming-diloco']) {
    for (let seed = 0; seed < 10; seed++) {
      const { samples, lostSamples } = await run(name, { ...rough, options: { h: 16 }, budget: 4000, detection: 20, seed })
      t.equal(samples + lostSamples, 4000, `${name}, seed ${seed}`)
    }
  }
})

t.test('balancing gives a straggler its share after the first period', async t => {
  const { time, samples } = await run('allreduce', { balance: true, delay: parseDelay('straggler:4') })
  t.same([Math.round(time), samples], [6 * 40 + 94 * 16, 2000])
})

t.test('a sum overlaps the backward pass, unless its codec has error feedback', async t => {
  const tensors = [0, 1, 2, 3].map(i => ({ name: `layer${i}`, offset: i * 1e6, size: 1e6, shape: [1000, 1000] }))
  const workload = { ...modelledWorkload({ size: 4e6, samples: 100 }), tensors }
  const stepMs = async (sumMs: number, more: Partial<SimulationInit> = {}) => {
    const network = { ...parseNetwork('ideal'), gbps: 128 / sumMs }
    return Math.round((await run('allreduce', { workload, network, computeMs: 120, budget: 100, overlap: true, ...more })).time / 5)
  }
  t.equal(await stepMs(40, { overlap: false }), 120 + 40)
  t.equal(await stepMs(40), 120 + 10, 'only the last layer is left')
  t.equal(await stepMs(400), 60 + 400, 'the link is busy from the first layer on')
  t.equal(await stepMs(400, { options: { codec: 'bf16' } }), 60 + 200)
  t.equal(await stepMs(40, { delay: parseDelay('straggler:2') }), 240 + 10)
  const options = { codec: 'sign' }
  t.equal(await stepMs(400, { options }), await stepMs(400, { options, overlap: false }))
})

t.test('the sum of a model below 1 MiB overlaps only a slow pass', async t => {
  const tensors = [0, 1, 2, 3].map(i => ({ name: `layer${i}`, offset: i * 4e4, size: 4e4, shape: [200, 200] }))
  const workload = { ...modelledWorkload({ size: 16e4, samples: 100 }), tensors }
  const network = { ...parseNetwork('ideal'), gbps: 0.128 }
  const stepMs = async (computeMs: number) =>
    Math.round((await run('allreduce', { workload, network, computeMs, budget: 100, overlap: true })).time / 5)
  t.equal(await stepMs(20), 20 + 40)
  t.equal(await stepMs(600), 600 + 10)
})
