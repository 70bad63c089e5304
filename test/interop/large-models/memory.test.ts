import { syncBuiltinESMExports } from 'node:module'
import os from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { predict, test, train } from '../../../library/index.ts'
import { startEmbedded } from '../../../node/index.ts'
import type { JobSpec } from '../../../training/index.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
const model = fileURLToPath(new URL('../fixtures/parts/wide.py', import.meta.url))

t.test('a small node refuses a large model, shards a smaller one by itself, and tests it layer by layer', { skip }, async t => {
  // The node of this process reports this much memory for its devices.
  os.totalmem = () => 1.85e9
  syncBuiltinESMExports()
  const node = await startEmbedded({ trainers: 2, device: 'cpu', python })
  t.teardown(() => node.close())
  const folder = t.testdir()
  const settings = { node, data: 'digits?train=8&test=6', optimizer: 'adamw', lr: 0.0001, batch: 4, epochs: 1 } as const

  await t.rejects(train({ ...settings, model: `${model}:large`, out: join(folder, 'large') }), {
    name: 'InvalidParametersError',
    message:
      /needs about 3\.4 GB of memory for a trainer, but the largest node has 1\.9 GB; .* add nodes of that size and pass --pipeline 4/
  })

  const run = await train({ ...settings, model, shard: 'auto', out: join(folder, 'run') })
  t.equal(((await node.job(run.job)).spec as JobSpec).shard, 2)
  t.equal(run.step, 2, 'the two trainers are one replica')

  const report = await test(run, { node, trainers: 1 })
  t.ok(Math.abs(report.loss! - run.loss!) < 1e-5, `mesh test finds the loss ${report.loss}, and the job ${run.loss}`)
  const [streamed, whole] = await Promise.all([
    predict(run, { node, trainers: 1, pipeline: 8 }),
    predict(run, { node, trainers: 1, shard: 1 })
  ])
  t.same(streamed.scores, whole.scores)
  await t.rejects(test(run, { node, shard: 2, pipeline: 2 }), /--shard cannot be combined with --pipeline/)
})
