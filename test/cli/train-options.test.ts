import { join } from 'node:path'
import t from 'tap'
import { trainCommand } from '../../cli/commands/train.ts'
import { applyConfigurationFile } from '../../cli/configuration.ts'
import type { Context } from '../../cli/context.ts'
import { jobSpec } from '../../library/job-spec.ts'
import { trainOptions } from '../../library/run-options.ts'
import { train } from '../../library/train.ts'
import { checkSpec } from '../../training/job/records.ts'

const base = { model: 'lenet', data: 'digits' }
const wrong = { name: 'InvalidParametersError' }

async function flagsOf(args: string[], cwd = '/') {
  const command = trainCommand({} as Context)
  command.parseOptions(args)
  await applyConfigurationFile(command, cwd)
  return command.opts()
}

t.test('the library knows every option of the command', async t => {
  const refusal = await train({ ...base, misspelled: 1 }).catch(error => error.message)
  t.same(
    Object.keys(trainOptions).filter(name => !new RegExp(`\\b${name}\\b`).test(refusal)),
    []
  )
  await t.rejects(train({ ...base, minAccuracy: 90 }), { ...wrong, message: "minAccuracy takes a number at least 0, at most 1, not '90'" })
  await t.rejects(train({ ...base, detach: true }), { ...wrong, message: /detach needs a node/ })
})

t.test('the node fills in the defaults of the command, and leaves out implied values', async t => {
  const { optimizer, schedule, globalBatch } = jobSpec(base, '/')
  const spec = checkSpec({ ...base, optimizer, schedule, globalBatch, precision: 'fp32', balance: false, stepTimeout: 0 })
  t.same(spec, { ...jobSpec(base, '/'), accumulate: 1, priority: 5, slice: 60_000, strategyOptions: {} })
})

t.test('a resumed run inherits its settings, except those that are reset or turned off', async t => {
  const earlier = jobSpec({ ...base, deterministic: true, scaleLr: true, shareData: true, after: [{ job: 'a', exit: 'done' }] }, '/')
  t.same(jobSpec({}, '/', earlier), jobSpec({ ...base, deterministic: true, scaleLr: true }, '/'))
  t.same(jobSpec(await flagsOf(['--no-deterministic', '--no-scale-lr']), '/', earlier), jobSpec({ ...base, batch: 32 }, '/'))
})

t.test('a configuration file gives the same job as the flags, with paths from its own folder', async t => {
  const yaml = `model: net.py:build
data: table.csv
label: [price, tax]
lr: 1e-3
codec: top-k:0.01
strategy-option: { h: 4 }
where: { gpu: h200 }
schedule: multistep
step-values: [10, 20]
deterministic: true
epochs: 2
out: run
`
  const cwd = t.testdir({ project: { 'job.yaml': yaml, 'table.csv': '', 'wrong.yaml': 'epochs: 2\nepoch: 3\n', 'zero.yaml': 'batch: 0' } })
  const project = join(cwd, 'project')
  const { config: _, ...flags } = await flagsOf(['--config', 'project/job.yaml', '--epochs', '7'], cwd)
  const words = '--label price --label tax --lr 0.001 --codec top-k:0.01 --strategy-option h=4 --where gpu=h200 --schedule multistep'
  const paths = ['--model', `${project}/net.py:build`, '--data', `${project}/table.csv`, '--out', `${project}/run`]
  t.same(flags, await flagsOf([...paths, ...`${words} --step-values 10,20 --deterministic --epochs 7`.split(' ')]))
  await t.rejects(flagsOf(['--config', 'wrong.yaml'], project), { ...wrong, message: /wrong\.yaml:2: unknown key 'epoch'.*epochs/ })
  await t.rejects(flagsOf(['--config', 'zero.yaml'], project), { ...wrong, message: /zero\.yaml:1: batch takes a whole number from 1/ })
})
