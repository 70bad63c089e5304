import t from 'tap'
import { trainCommand } from '../../../cli/commands/train.ts'
import type { Context } from '../../../cli/context.ts'
import { dashed } from '../../../common/options/index.ts'
import { jobSpec } from '../../../library/job-spec.ts'
import { type RunFlags, withModelDefaults } from '../../../library/prepare-run.ts'
import { trainOptions } from '../../../library/run-options.ts'
import { checkStrategy } from '../../../training/job/checks.ts'
import { checkSpec } from '../../../training/job/records.ts'
import type { JobSpec } from '../../../training/spec/spec.ts'

const JOBS = {
  onnx: { model: 'lenet', data: 'digits' },
  caffe: { model: 'net.prototxt', data: 'digits' },
  module: { model: 'net.py', data: 'digits' },
  keras: { model: 'net.keras', data: 'digits' },
  script: { model: 'train.py', scriptArgs: [] },
  engine: { model: 'linear', engine: 'softmax', data: 'digits' }
} satisfies Record<string, RunFlags>
type Kind = keyof typeof JOBS

const specOf = (kind: Kind, flags: RunFlags = {}) => jobSpec(withModelDefaults({ ...JOBS[kind], ...flags }, '/'), '/', {})
const refusal = (name: string) => ({ exitCode: 2, message: new RegExp(`^--${dashed(name)} does not apply to a `) })

t.test('a script takes only the options that have an effect on it', async t => {
  const accepted =
    `model engine steps ranks accumulate strategy strategyOption worker codec stages exchange seed deterministic threads stepTimeout
    localBatchNorm acceptDifferences keepPadding newHyperparameters skipModel ownResults
    balance exclude repeatRounds
    shard pipeline cut recompute checkpointEvery keepCheckpoints logEvery trainers priority slice timeLimit where after wait onSplit name project env requirements memory out
    share keepBest earlyStop minAccuracy checkpointInterval resume allowPlugins mlflow detach embedded python dataRoot engineModule`.split(
      /\s+/
    )
  const others = Object.keys(trainOptions).filter(name => !accepted.includes(name) && name !== 'solver')
  for (const name of others) t.throws(() => specOf('script', { [name]: 'given' }), refusal(name), name)
  t.throws(() => specOf('script', { epochs: 3 }), refusal('epochs'), 'a flag is refused even if it has its default value')
  t.doesNotThrow(() => checkSpec(specOf('script', { steps: 5, accumulate: 2, scaleLr: false, balance: false, freeze: [] })))
})

t.test('flags and specifications are refused for the same kinds of jobs', async t => {
  const cases: [RunFlags, Partial<JobSpec>, Kind[]][] = [
    [{ ranks: 4 }, { ranks: 4 }, ['script']],
    [{ lora: 2 }, { lora: 2 }, ['onnx']],
    [{ replaceHead: true }, { replaceHead: true }, ['onnx']],
    [{ shard: 2 }, { shard: 2 }, ['module', 'script', 'engine']],
    [{ recompute: true }, { recompute: true }, ['module', 'script']],
    [{ env: ['A=1'] }, { env: { A: '1' } }, ['module', 'keras', 'script']],
    [{ aggregate: 'median' }, { strategyOptions: { aggregate: 'median' } }, ['onnx', 'caffe', 'module', 'keras', 'engine']]
  ]
  for (const [flags, fields, kinds] of cases) {
    const [name] = Object.keys(flags)
    for (const kind of Object.keys(JOBS) as Kind[]) {
      for (const submit of [() => specOf(kind, flags), () => checkSpec({ ...specOf(kind), ...fields })]) {
        if (kinds.includes(kind)) t.doesNotThrow(submit, `${name} applies to ${kind}`)
        else t.throws(submit, refusal(name), `${name} is refused for ${kind}`)
      }
    }
  }
})

t.test('a flag or a field that would have no effect is refused', async t => {
  t.throws(() => specOf('keras', { syncBatchNorm: true }), refusal('syncBatchNorm'))
  t.throws(() => specOf('onnx', { solver: 'lenet', model: undefined }), refusal('solver'))
  t.throws(() => checkSpec({ ...specOf('module'), project: '/' }), refusal('project'))
  t.doesNotThrow(() => checkSpec(JOBS.script), 'a script needs none of the fields that it decides')
  const fields = { shareData: true, epochs: 1, batch: 8, lr: 0.1, optimizer: { name: 'adamw' }, schedule: { policy: 'exp', gamma: 0.5 } }
  for (const [name, value] of Object.entries(fields)) t.throws(() => checkSpec({ ...JOBS.script, [name]: value }), refusal(name), name)
})

t.test('a stored run resumes although it has options that do not apply to it', async t => {
  const ignored = { optimizer: { name: 'sgd', momentum: 0.9, weightDecay: 0.5 }, schedule: { policy: 'fixed', warmUp: { steps: 1000 } } }
  const stored = [
    { ...specOf('script'), seed: 1, epochs: 7, ...ignored },
    { ...specOf('keras'), syncBatchNorm: true }
  ] as JobSpec[]
  for (const spec of stored) t.doesNotThrow(() => checkSpec(jobSpec({}, '/', spec)))
})

t.test("a script's own seed counts unless --seed is given, and a resumed run keeps that choice", async t => {
  const resumed = (spec: JobSpec, flags: RunFlags = {}) => checkSpec(jobSpec(flags, '/', spec))
  const own = specOf('script')
  for (const spec of [checkSpec(own), resumed(own), resumed(checkSpec(own))]) t.has(spec, { ownSeed: true, seed: 1 })
  for (const spec of [own, checkSpec(own)]) t.throws(() => resumed(spec, { seed: 1 }), /trained with the script's own seed/)
  const given = specOf('script', { seed: 1 })
  for (const spec of [checkSpec(given), resumed(given), checkSpec(specOf('module'))]) t.equal(spec.ownSeed, undefined)
})

t.test('the help says which kinds of jobs an option applies to', async t => {
  const help = (flag: string) => trainCommand({} as Context).options.find(option => option.long === flag)?.description
  t.equal(help('--lr'), 'learning rate; not for scripts (default: 0.01)')
  t.match(help('--ranks'), /; only for scripts$/)
  t.match(help('--project'), /a script; only for scripts \(default: .*; docs\/train\/projects.md\)$/)
})

t.test('--worker node refuses what cannot work', async t => {
  const check = (kind: Kind, flags: RunFlags) => () => checkStrategy(checkSpec(specOf(kind, { worker: 'node', trainers: 4, ...flags })))
  t.doesNotThrow(check('script', { strategy: 'diloco', exchange: 'device' }))
  const conflicts: RunFlags[] = [{ shard: 2 }, { pipeline: 2 }, { backupWorkers: 1 }, { balance: true, globalBatch: 64 }]
  for (const flags of conflicts) t.throws(check('module', flags), { exitCode: 2, message: /--worker node/ })
})
