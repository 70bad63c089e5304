import t from 'tap'
import { simulate } from '../../../experiments/simulate/simulate.ts'

// The gradient has 120 MB.
const model = { parameters: 30_000_000, batch: 10, stepMs: 100, gpusPerNode: 4, gpuLink: 10, hostLink: 5 }
const whole = () => [{ strategy: 'allreduce', options: { stages: 1 } }]
const near = (t, actual, expected, tolerance = 1e-6) => t.ok(Math.abs(actual / expected - 1) < tolerance, `${actual} is ${expected}`)

t.test('the GPUs of one node send nothing over the network, and copy nothing to the host', async t => {
  const { rows, assumptions } = await simulate({ ...model, strategies: whole(), trainers: [1, 2, 4], networks: ['wan'] })
  t.same(
    rows.map(row => [row.strategy, row.trainers, row.bytesPerStep]),
    [1, 2, 4].map(trainers => ['allreduce', trainers, 0])
  )
  for (const [index, stepMs] of [100, 112, 118].entries()) near(t, rows[index].stepMs, stepMs)
  near(t, rows[2].samplesPerSecond, 40 / 0.118)
  near(t, rows[2].efficiency, 100 / 118)
  t.match(assumptions.join('\n'), /A node has up to 4 GPUs, which send to each other at 10 GB\/s/)
})

t.test('each GPU copies and sends only its slice, and the slices share the network card', async t => {
  const { rows } = await simulate({ ...model, strategies: whole(), trainers: [8], networks: ['ideal', 'ib'], arithmetic: 1e9 })
  near(t, rows[0].stepMs, 100 + 12 + 12 + 9)
  near(t, rows[0].bytesPerStep, 30e6, 1e-3)
  near(t, rows[1].stepMs, 133 + 120 / 12.5, 1e-3)
})

t.test('the sum of all buckets but the last is hidden, unless it is slower than the backward pass', async t => {
  const stepMs = async (settings: object) => (await simulate({ ...model, trainers: [4], ...settings })).rows[0].stepMs
  near(t, await stepMs({}), 100 + 18 / 4)
  near(t, await stepMs({ gpuLink: 1 }), 100 / 3 + 200 / 3 / 4 + 180)
  // The last bucket is reduced and downloaded after the pass. Then the slice is uploaded, and the node gathers.
  near(t, await stepMs({ trainers: [8], networks: ['ideal'], arithmetic: 1e9 }), 100 + (12 + 6) / 4 + 6 + 9, 1e-4)
  // GPT-2's table of tokens is one tensor of 154 MB. It is completed together with the last of the 12 other buckets.
  near(t, await stepMs({ model: 'gpt2', parameters: undefined, gpuLink: 100 }), 100 + (1.5 * (154.39 + 343.37 / 12)) / 100, 1e-5)
})

t.test('a trusted network makes one ring, whose slowest link sets its speed', async t => {
  const { rows } = await simulate({ ...model, trustedNetwork: true, strategies: whole(), trainers: [8], networks: ['ib', '10gbe'] })
  // Each of 8 GPUs sends 2 × 7/8 of the gradient, at 10 GB/s between GPUs and at 1.25 GB/s over Ethernet.
  near(t, rows[0].stepMs, 100 + 210 / 10, 1e-2)
  near(t, rows[1].stepMs, 100 + 210 / 1.25, 1e-2)
  near(t, rows[1].bytesPerStep, 210e6 / 4)
})

t.test('settings that the model does not cover are refused', async t => {
  for (const [settings, message] of [
    [{ trainers: [6] }, /6 trainers do not fill nodes of 4 GPUs/],
    [{ strategies: ['gossip'] }, /only a plain allreduce; omit that flag to simulate gossip/],
    [{ strategies: [{ strategy: 'allreduce', options: { codec: 'fp16' } }] }, /only a plain allreduce/],
    [{ strategies: [{ strategy: 'allreduce', options: { stages: 0 } }] }, /stages/],
    [{ delay: 'straggler:2' }, /assumes equal nodes/],
    [{ gpusPerNode: undefined, trustedNetwork: true }, /--trusted-network applies only to --gpus-per-node/],
    [{ gpusPerNode: undefined }, /--gpu-link applies only to --gpus-per-node/]
  ] as const) {
    await t.rejects(simulate({ ...model, ...structuredClone(settings as object) }), { name: 'InvalidParametersError', message })
  }
})
