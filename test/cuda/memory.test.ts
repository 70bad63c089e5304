import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { StandInGpus, type StandInOptions, skip } from './stand-in.ts'

const MIB = 2 ** 20

/** Trains gpt-nano for five steps of 64 samples. At once, these need about 70 MiB. */
async function train(t: Test, { data = 'fables', ...machine }: StandInOptions & { data?: string }, ...flags: string[]) {
  const folder = t.testdir()
  const out = join(folder, 'run')
  const gpus = new StandInGpus(folder, machine)
  const job = ['--model', 'gpt-nano', '--data', data, '--global-batch', '64', '--steps', '5', '--trainers', String(machine.count ?? 1)]
  const { code, stdout, stderr } = await gpus.mesh('train', '--embedded', ...job, '--where', 'device=gpu', '--out', out, ...flags)
  const events = readFileSync(join(out, 'metrics.jsonl'), 'utf8').split('\n').filter(Boolean)
  const samples = events.map(line => JSON.parse(line)).findLast(event => event.type === 'metrics')?.samples
  const peakBytes = Math.max(...gpus.counts().map(({ peakBytes }) => peakBytes))
  return { code, output: stdout + stderr, samples, peakBytes, hasModel: existsSync(join(out, 'model.onnx')) }
}

t.test('evaluation fits into the memory that the steps have used', { skip }, async t => {
  const { code, output, peakBytes, hasModel } = await train(t, { gib: 0.04 }, '--accumulate', '8')
  t.same({ code, hasModel }, { code: 0, hasModel: true }, 'the job ends with a model', { output })
  t.match(output, /test loss/)
  t.notMatch(output, /device memory/)
  t.ok(peakBytes <= 20 * MIB, `the peak is ${peakBytes / MIB} MiB`)
})

t.test('a small GPU accumulates its share of each step, beside a large one that does not', { skip }, async t => {
  const { code, output, samples, hasModel } = await train(t, { count: 2, gib: [1, 0.02] })
  t.same({ code, samples, hasModel }, { code: 0, samples: 5 * 64, hasModel: true }, 'every sample counts once', { output })
  const warnings = output.split('\n').filter(line => line.includes('device memory'))
  t.equal(warnings.length, 1)
  t.match(warnings[0], /trainer gpu:1 .* to train on 32 samples at once, so it accumulates micro-batches of at most \d+;/)
  t.notMatch(output, /continuing with \d/)
})

t.test('a job fails without a restart if one sample does not fit', { skip }, async t => {
  const { code, output, hasModel, peakBytes } = await train(t, { gib: 0.003, data: 'fables?length=256' })
  t.same({ code, hasModel }, { code: 1, hasModel: false })
  t.match(output, /error: job \w+ failed: gpu:0 on .* is too small for this job: .* not even one sample fits; use a GPU with more/)
  t.notMatch(output, /continuing with \d/)
  t.ok(peakBytes <= 0.95 * 0.003 * 2 ** 30, "the arena has left room for CUDA's libraries")
})
