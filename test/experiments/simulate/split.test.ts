import t, { type Test } from 'tap'
import { type SimulationSettings, simulate } from '../../../experiments/simulate/simulate.ts'

// The parameters have 120 MB, and the activations of a sample 1 MB.
const model = { parameters: 30_000_000, batch: 16, stepMs: 1200, hostLink: 5, arithmetic: 1e9 }
const near = (t: Test, actual: number, expected: number, tolerance = 1e-6) =>
  t.ok(Math.abs(actual / expected - 1) < tolerance, `${actual} is ${expected}`)
const rowsOf = async (settings: SimulationSettings) =>
  (await simulate({ ...model, ...(settings.pipeline && { activations: 250_000 }), ...settings })).rows

t.test('a sharded replica gathers twice and scatters once, and its parts share the network card', async t => {
  const [alone, two] = await rowsOf({ shard: 4, gpuLink: 10, trainers: [4, 8], networks: ['ib'] })
  near(t, alone!.stepMs, 300 + 27)
  near(t, alone!.efficiency, 300 / 327)
  t.equal(alone!.bytesPerStep, 0)
  near(t, two!.stepMs, 327 + 12 + 120 / 12.5, 1e-3)
  near(t, two!.bytesPerStep, 30e6, 1e-3)
  near(t, two!.samplesPerSecond, 32_000 / two!.stepMs)
})

t.test('on an ideal network, a pipeline loses only the time in which it fills and drains', async t => {
  const [row] = await rowsOf({ pipeline: 4, trainers: [4], networks: ['ideal'] })
  near(t, row!.efficiency, 16 / (16 + 3))
  near(t, row!.bytesPerStep, (2 * 3 * 16e6) / 4)
})

t.test('a single micro-batch waits for every transfer, and a tied embedding travels in both directions', async t => {
  const [single] = await rowsOf({ pipeline: 4, batch: 1, trainers: [4], networks: ['ib'] })
  near(t, single!.stepMs, 1200 + 6 * (0.08 + 0.002) + 0.002)
  const [tied] = (await simulate({ model: 'gpt2', pipeline: 2, trainers: [2], networks: ['ideal'] })).rows
  near(t, tied!.bytesPerStep, 4 * 768 * (8 * 1024 + 50_257))
})

t.test('settings that the model of a split does not cover are refused', async t => {
  const refusals: [SimulationSettings, RegExp][] = [
    [{ pipeline: 4, trainers: [6] }, /with --pipeline 4, --trainers must be multiples of 4, not 6/],
    [{ shard: 2, strategies: ['gossip'] }, /--shard 2 cannot be combined with gossip; choose from allreduce/],
    [{ shard: 2, pipeline: 2 }, /only one of --shard, --pipeline and --gpus-per-node/],
    [{ shard: 2, churn: 'mtbf:600000,30000' }, /assumes equal nodes/],
    [{ pipeline: 2, activations: undefined }, /--pipeline 2 needs --activations/],
    [{ pipeline: 2, gpuLink: 10 }, /--gpu-link does not apply to --pipeline/]
  ]
  for (const [settings, message] of refusals) await t.rejects(rowsOf(settings), { name: 'InvalidParametersError', message })
})
