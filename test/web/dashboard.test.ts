import t from 'tap'
import { axisTicks, nearest, paddedRange, smooth } from '../../web/dashboard/app/curves.ts'
import { bitRate, bytes, duration, number } from '../../web/dashboard/app/format.ts'
import { differingSettings, earlierJobs, latestOfRuns, remainingOf } from '../../web/dashboard/app/runs.ts'
import { parseArguments, sortKeyOf } from '../../web/dashboard/app/script-arguments.ts'

t.test('smoothing is not biased towards zero, and it continues after a gap', async t => {
  t.same(smooth([4, null, 1], 0.5), [4, null, 2])
  t.same(smooth([4, 1], 0), [4, 1])
})

t.test('the cursor finds the closest point, also beyond both ends', async t => {
  t.same(
    [-5, 4, 6, 56, 500].map(x => nearest([0, 10, 100], x)),
    [0, 0, 1, 2, 2]
  )
  t.equal(nearest([7], 3), 0)
})

t.test('every axis has between two and ten ticks, from a constant to a diverged loss', async t => {
  t.same(axisTicks(0, 2.4, false), [0, 0.5, 1, 1.5, 2])
  t.same(axisTicks(0.009, 0.6, true), [0.01, 0.02, 0.05, 0.1, 0.2, 0.5])
  for (const log of [false, true]) {
    for (const min of [1e-9, 0.3, 2.3, 1e6]) {
      for (const factor of [1, 1.001, 1.5, 9, 11, 200, 300, 1e7, 1e32]) {
        const { length } = axisTicks(...paddedRange([min, min * factor], log), log)
        t.ok(length >= 2 && length <= 10, `${length} ticks from ${min} to ${min * factor}, log ${log}`)
      }
    }
  }
})

t.test('a missing value, a diverged value and zero look different', async t => {
  t.same([undefined, null, 0, 0.123456, 1234.5, 1.5e-5, 2_500_000].map(number), ['–', 'NaN', '0', '0.1235', '1,235', '1.5e-5', '2.5M'])
  t.same([0.25, 59.99, 3725, 90_000].map(duration), ['0.3s', '1m', '1h 2m', '1d 1h'])
  t.same([0, 1536, 2 ** 30].map(bytes), ['0 B', '1.5 KiB', '1 GiB'])
  t.same([0, 1543, 124_999_000].map(bitRate), ['0 bit/s', '12.3 kbit/s', '1 Gbit/s'])
})

const job = (id: string, fields = {}, spec = {}): any => ({ job: id, step: 10, finished: 1, ...fields, spec: { model: 'mlp', ...spec } })

t.test('a job that resumes the last checkpoint replaces its predecessor, and one that resumes an earlier one does not', async t => {
  const resumes = (job: string, step: number) => ({ resumes: { job, step } })
  const jobs = [job('a'), job('b', resumes('a', 10)), job('c', resumes('b', 5)), job('d', resumes('deleted', 10))]
  t.same(latestOfRuns(jobs), jobs.slice(1))
  t.same(earlierJobs(jobs[2], jobs), jobs.slice(0, 2))
})

t.test('the list shows the settings that differ between the runs of one model, and the remaining time', async t => {
  const jobs = [job('a', {}, { lr: 1, batch: 8 }), job('b', {}, { lr: 2, batch: 8, name: 'b' }), job('c', {}, { model: 'lenet', batch: 4 })]
  t.same([...differingSettings(jobs).values()], [['lr=1'], ['lr=2'], []])
  const running = { state: 'running', samples: 100, epochSize: 200, samplesPerSecond: 10 }
  t.same(
    [{ epochs: 2 }, { epochs: 2, steps: 20 }].map(spec => remainingOf(job('a', running, spec))),
    [30, 10]
  )
  t.equal(remainingOf(job('a', { ...running, samplesPerSecond: 0 })), undefined)
})

t.test("a script's arguments are split as argparse and Hydra would, and numbers sort as numbers", async t => {
  const parse = (line: string) => Object.fromEntries(parseArguments(line.split(' ')))
  t.strictSame(parse('fit --lr=3e-4 data --amp -b 8 --shift -0.5 --layers 64 32 --lr 0.1 -- --raw'), {
    arguments: 'fit data --raw',
    '--lr': '3e-4, 0.1',
    '--amp': 'true',
    '-b': '8',
    '--shift': '-0.5',
    '--layers': '64 32'
  })
  t.strictSame(parse('--config-name big model.depth=4 +tag= --set a=1'), {
    '--config-name': 'big',
    'model.depth': '4',
    tag: '',
    '--set': 'a=1'
  })
  t.strictSame(['3e-4', '3e-4, 0.1', '64 32', '', undefined].map(sortKeyOf), [0.0003, 0.1, '64 32', '', undefined])
})
