// starts processes
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { compare, simulate } from '../../../experiments/index.ts'
import { jobSpec } from '../../../library/job-spec.ts'
import { codecNamed } from '../../../training/compression/codecs.ts'
import { trainingKind } from '../../../training/job/kind.ts'
import { type Algorithms, bundleFileName } from '../../../training/names/plugins.ts'
import { createOptimizer, parseOptimizer } from '../../../training/optimizers/index.ts'
import { bundlesOf, loadPlugins } from '../../../training/plugins/load.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { jobOf, training } from '../job/jobs.ts'
import { failingStrategy, guideFiles } from './modules.ts'

const folder = t.testdir(guideFiles)
function write(name: string, code: string): string {
  writeFileSync(join(folder, name), code)
  return join(folder, name)
}
const small = { model: 'resnet50', trainers: [4] }

t.test('a module that cannot serve as a plug-in is refused with one line that says why', async t => {
  const refused = (algorithms: Algorithms, message: RegExp) => t.throws(() => loadPlugins(algorithms, folder), { exitCode: 2, message })
  const strategies: [string, RegExp][] = [
    ['export default {', /^the strategy \S+bad.ts cannot be compiled: bad.ts:1: [^\n]*$/],
    ["import x from './absent.ts'\nexport default x", /cannot be compiled: bad.ts:1: Could not resolve "\.\/absent.ts"/],
    ['\nthrow new Error("no\\nmore")', /^the strategy bad.ts threw while it was loading at bad.ts:2: Error: no$/],
    ['throw undefined', /threw while it was loading: undefined$/],
    ["import 'gradmesh/testing'", /a plug-in cannot import 'gradmesh\/testing'/],
    ['export const mine = 1', /has no default export/],
    ['export default 1', /is not a strategy: expected an object with name, synchronous, .* but got number/],
    [guideFiles['signum.ts'], /is not a strategy: 'synchronous' must be a boolean/],
    ['// gradmesh plug-in, format 2\n', /has format version 2.*upgrade gradmesh/]
  ]
  for (const [code, message] of strategies) refused({ strategy: write('bad.ts', code) }, message)
  refused({ strategy: './absent.ts' }, /^the strategy .\/absent.ts cannot be read: there is no such file$/)
  refused({ strategy: './mine.ts:4' }, /takes no number; remove ':4'/)
  refused({ options: { codec: './stride.ts:1-2' } }, /takes a number after the colon/)
  refused({ options: { codec: './mine.ts' } }, /is not a codec: 'feedback' must be a boolean/)
  refused({ optimizer: { name: './mine.ts' } }, /is not an optimizer: 'defaults' must be an object/)
})

t.test('a mistake in a step names the plug-in, the event and the line', async t => {
  const mistakes: [string, RegExp][] = [
    ['state.no.such', /^the strategy late.ts threw in step\(\) on the event 'gradients' at late.ts:5: TypeError/],
    ['return', /did not return an array of effects in step\(\)/],
    ["return [{ type: 'aply' }]", /returned the unknown effect 'aply'/],
    ['return []', /^the strategy .* is deadlocked after step \d+: all trainers wait/]
  ]
  for (const [code, message] of mistakes) {
    await t.rejects(simulate({ ...small, strategies: [write('late.ts', failingStrategy(code))] }), { exitCode: 2, message })
  }
})

t.test('options and settings are checked by the plug-in, and a refusal does not disable it', async t => {
  loadPlugins({ strategy: './mine.ts', options: { codec: './stride.ts:2' }, optimizer: { name: './signum.ts' } }, folder)
  t.throws(() => strategyNamed('./mine.ts').create({ tau: -1 }), { name: 'InvalidParametersError', message: /^option 'tau' of/ })
  t.ok(strategyNamed('./mine.ts').create({ codec: './stride.ts:2' }))
  t.equal(codecNamed('./stride.ts:2').words(10), 6)

  const layout = { total: 2, parameters: [{ offset: 0, size: 2, lrMult: 1, decayMult: 1 }] }
  const create = (settings: object) => createOptimizer(parseOptimizer({ name: './signum.ts', ...settings }), layout)
  t.throws(() => create({ weightDecay: 0.1 }), { message: /has no setting 'weightDecay'; it takes momentum/ })
  t.throws(() => create({ momentum: 'high' }), { message: /'momentum' of optimizer 'signum' must be a number, not high/ })
  const update = { parameters: Float32Array.of(1, 1), gradients: Float32Array.of(3, -4), state: new Float32Array(2), rate: 0.5, scale: 1 }
  create({ momentum: 0.5, clipNorm: 2.5 }).apply(update)
  t.same([...update.parameters, ...update.state], [0.5, 1.5, 0.75, -1])
})

t.test('a job names its plug-ins by absolute path, and keeps their options when it resumes with the same module', async t => {
  const flags = { model: 'mlp', data: 'digits', strategy: 'mine.ts', codec: './stride.ts:2', optimizer: './signum.ts' } as const
  const spec = jobSpec({ ...flags, momentum: 0.8, optimizerOption: { own: 1 }, strategyOption: { h: 2 } }, '/project')
  t.match(spec, { strategy: '/project/mine.ts', strategyOptions: { h: 2, codec: '/project/stride.ts:2' } })
  t.strictSame(spec.optimizer, { name: '/project/signum.ts', momentum: 0.8, own: 1 })
  const stored = { ...spec, strategy: `/run/model/${bundleFileName(spec.strategy, 'strategy')}` }
  t.match(jobSpec({ strategy: './mine.ts' }, '/project', stored), { strategy: '/project/mine.ts', strategyOptions: { h: 2 } })
  t.equal(jobSpec({ strategy: './other.ts' }, '/project', stored).strategyOptions, undefined)
  t.same(trainingKind({ data: {} }).requiredFeatures!(spec), ['plugins'])
})

t.test('a node without permission refuses a plug-in, also in a record that does not admit to needing one', async t => {
  const record = jobOf({ strategy: 'mine.strategy.cjs' })
  t.throws(() => training.parseSpec(record.spec), { exitCode: 2, message: /--allow-plugins/ })
  t.throws(() => training.launch!(record, { id: 'cpu:0', kind: 'cpu', name: 'cpu', providers: ['cpu'] }, folder), /--allow-plugins/)
})

t.test('a comparison repeats only the runs of a plug-in whose imports have changed, and survives one that throws', async t => {
  write('rate.ts', 'export const h = 2')
  const mine = write('imports.ts', `import { h } from './rate.ts'\n${guideFiles['mine.ts'].replace('h: 8', 'h')}`)
  const settings = { model: 'mlp?hidden=8', data: 'digits?train=256&test=64', trainers: 2, samples: 256, seeds: 1, evaluations: 2 }
  const started = async (strategies: string[]) => {
    const labels: string[] = []
    const onRun = ({ spec }: { spec: { label: string } }) => labels.push(spec.label)
    return { labels, ...(await compare({ ...settings, strategies, baselines: false }, { out: join(folder, 'study'), jobs: 1, onRun })) }
  }
  const first = await started([write('throws.ts', failingStrategy("throw new Error('no')")), mine, 'allreduce'])
  t.same(first.labels, ['throws', 'imports', 'allreduce'])
  t.match(first.failures, [{ error: /the strategy throws.ts threw in step\(\)/ }])
  t.equal(first.failures.length, 1)
  write('rate.ts', 'export const h = 3')
  t.same((await started([mine, 'allreduce'])).labels, ['imports'])

  const [{ code }] = bundlesOf({ strategy: mine })
  const copy = write('imports.strategy.cjs', code)
  loadPlugins({ strategy: copy })
  t.equal(bundlesOf({ strategy: copy })[0].code, code, 'the copy in a run folder is not bundled again')
})
