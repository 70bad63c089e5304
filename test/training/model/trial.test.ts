// starts processes
import { join } from 'node:path'
import t from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { prepareModel } from '../../../training/job/prepare/prepare.ts'
import { planTrial } from '../../../training/job/prepare/trial.ts'
import { describeData } from '../../../training/model/index.ts'
import { jobOf } from '../job/jobs.ts'
import { fixedBatchModel, lineData, tableModel, tokenData } from './faulty.ts'

async function submit(folder: string, change: Partial<JobSpec>): Promise<string[]> {
  const spec: JobSpec = { ...jobOf().spec, strategy: 'allreduce', batch: 8, ...change }
  const dataset = await openDataset(spec.data)
  const trial = await planTrial(spec, dataset, 1)
  return (await prepareModel({ spec, data: describeData(dataset) }, join(folder, 'model'), { trial })).names
}

t.test('a token beyond the table is refused at submission', async t => {
  const folder = t.testdir()
  const data = tokenData(folder, { train: 32, test: 8, bad: { split: 'train', id: 3, value: 77 } })
  await t.rejects(submit(folder, { model: tableModel(folder), data }), {
    exitCode: 2,
    message: /table\.onnx: the model cannot process a training batch of 8 samples: in .*Gather.* index 77 is out of range for a table of 10/
  })
})

t.test('a fixed batch size is refused for the batches that come later, and accepted if every batch fits', async t => {
  const folder = t.testdir()
  const withData = (train: number, test: number) =>
    submit(folder, { model: fixedBatchModel(folder, 8), loss: 'mse', data: lineData(folder, { train, test }) })
  await t.rejects(withData(35, 8), { exitCode: 2, message: /a training batch of 3 samples: .*\[3,1\] cannot be reshaped .*dynamic batch/ })
  await t.rejects(withData(32, 37), { exitCode: 2, message: /an evaluation batch of 5 samples/ })
  t.same(await withData(32, 40), ['fixed.onnx'])
})
