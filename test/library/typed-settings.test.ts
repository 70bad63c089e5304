// starts processes
import { chmodSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import t from 'tap'
import { withOmittedArguments } from '../../library/earlier-arguments.ts'
import { jobSpec } from '../../library/job-spec.ts'
import { countLocalGpus } from '../../library/local-gpus.ts'

t.test('a resumed command that lacks an earlier argument is completed with it', async t => {
  const completed = (given: string, earlier: string) => withOmittedArguments(given.split(' '), earlier.split(' '))?.join(' ')
  t.equal(completed('--epochs 4 --lr 0.001', '--epochs 2 --scale 7'), '--scale 7 --epochs 4 --lr 0.001')
  t.equal(completed('lr=1', 'data lr=2 model.depth=3'), 'data model.depth=3 lr=1')
  t.equal(completed('--no-augment --batch_size=8 ++lr=1', '--augment --batch-size 4 lr=2'), undefined)
})

t.test("a script has the batch of the GPUs that the user's shell shows", async t => {
  const rows = [0, 1, 2].map(index => `${index}, GPU-${index}0000000, A GPU, 1000`).join('\\n')
  const folder = t.testdir({ 'nvidia-smi': `#!/bin/sh\n[ "$1" = -L ] || printf '${rows}\\n'\n` })
  chmodSync(join(folder, 'nvidia-smi'), 0o755)
  t.intercept(process, 'env', { value: { PATH: folder + delimiter + process.env['PATH'] } })
  t.equal(await countLocalGpus({}), 3)
  t.equal(await countLocalGpus({ CUDA_VISIBLE_DEVICES: 'GPU-00000000,GPU-20000000' }), 2)
  t.equal(await countLocalGpus({ CUDA_VISIBLE_DEVICES: '' }), 0)
})

t.test("a model's default batch is that of the fewest trainers, whatever joins", async t => {
  t.match(jobSpec({ model: 'lenet', data: 'digits', trainers: { min: 2, max: 8 } }, '/'), { globalBatch: 64, batch: undefined })
})
