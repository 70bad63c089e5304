import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { prepareRun, type RunFlags } from '../../library/prepare-run.ts'
import { readConfig } from '../../library/run-folder.ts'
import { checkSpec } from '../../training/job/records.ts'
import { checkFieldsApply } from '../../training/spec/applicable.ts'
import type { FoundSettings } from '../../training/spec/effective-settings.ts'
import { resumeFlags } from '../../training/spec/failure-message.ts'

/** Records a run as if a node had reported `settings`. Returns its recorded settings, and a function that resolves its resumption. */
async function recordRun(t: Test, flags: RunFlags, settings?: FoundSettings, warn = (message: string): unknown => t.fail(message)) {
  const cwd = t.testdir()
  const out = join(cwd, 'run')
  const context = { cwd, date: () => new Date(), warn, readyToResume: async () => {} }
  const { spec, folder } = await prepareRun(context, { ...flags, out })
  folder!.begin({ job: 'j1', spec, settings }, new Date())
  folder!.close()
  mkdirSync(join(out, 'checkpoints/00000001'), { recursive: true })
  writeFileSync(join(out, 'checkpoints/00000001/manifest.json'), '{}')
  const resume = async (more: RunFlags = {}) => {
    const resumed = await prepareRun(context, { ...more, resume: out })
    resumed.folder!.close()
    return checkSpec(resumed.spec)
  }
  return { recorded: readConfig(out).spec, resume }
}

const script = { model: 'train.py', scriptArgs: [] }

t.test("a script's run records its epochs and batch size, and nothing that the script decides", async t => {
  const { recorded, resume } = await recordRun(t, { ...script, ranks: 2 }, { epochs: 1, globalBatch: 8, ownSeed: true })
  t.has(recorded, { epochs: 1, globalBatch: 8, ownSeed: true })
  for (const name of ['batch', 'lr', 'scaleLr', 'optimizer', 'schedule', 'seed']) t.notOk(name in recorded, name)
  const resumed = await resume()
  t.has(resumed, { ownSeed: true, ranks: 2 })
  t.doesNotThrow(() => checkFieldsApply(resumed))
  await t.rejects(resume({ ranks: 4 }), { exitCode: 2, message: /trained with --ranks 2/ })
  t.equal(resumeFlags('training diverged at step 3: the loss is NaN', resumed), '', 'the advice has no flag that a script refuses')
})

t.test('resuming a script without some of its earlier arguments is refused with the whole list', async t => {
  const scriptArgs = ['data', '--epochs', '1', '--save', 'my run', '--augment', 'lr=0.1']
  const { resume } = await recordRun(t, { ...script, scriptArgs })
  t.same((await resume()).scriptArgs, scriptArgs)
  await resume({ ...script, scriptArgs: ['other', '+lr=0.2', '--epochs=2', '--no-augment', '--save', 'other', '--verbose'] })
  const completed = {
    '': "data --epochs 1 --save 'my run' --augment lr=0.1",
    '--epochs 2 --shift -1': "data --save 'my run' --augment lr=0.1 --epochs 2 --shift -1",
    'other --epochs 2 --save a --augment b=1': 'other lr=0.1 --epochs 2 --save a --augment b=1'
  }
  for (const [given, whole] of Object.entries(completed)) {
    const flags = { ...script, scriptArgs: given.split(' ').filter(Boolean) }
    await t.rejects(resume(flags), { exitCode: 2, message: new RegExp(`pass these: ${whole}$`) })
    t.same((await resume({ ...flags, newHyperparameters: true })).scriptArgs, flags.scriptArgs)
  }
})

t.test('a script whose node does not report its own seed keeps the default one', async t => {
  const { recorded, resume } = await recordRun(t, script)
  t.same([recorded.epochs, recorded.batch, recorded.seed], [undefined, undefined, 1])
  t.equal((await resume()).ownSeed, undefined)
})

t.test("a run with its file's optimizer records only the rate and the clipping", async t => {
  const { recorded, resume } = await recordRun(t, { model: 'net.py', lr: 0.5, clipNorm: 2 }, { compiled: ['optimizer'] })
  t.same([recorded.lr, recorded.optimizer], [0.5, { clipNorm: 2 }])
  t.has(await resume(), { lr: 0.5, optimizer: { name: 'sgd', momentum: 0.9, clipNorm: 2 } })
})

t.test('a Keras run leaves out what the model was compiled with', async t => {
  const { recorded, resume } = await recordRun(t, { model: 'net.keras', data: 'digits', lr: 0.5 }, { compiled: ['loss', 'optimizer'] })
  t.same([recorded.lr, recorded.optimizer, recorded.loss], [0.5, undefined, undefined])
  t.has(await resume(), { lr: 0.5, compiled: ['loss', 'optimizer'] })
})

t.test('a Keras model that was not compiled trains with the defaults, and records them', async t => {
  const { recorded } = await recordRun(t, { model: 'net.keras', data: 'digits', loss: 'mse' }, { compiled: [] })
  t.has(recorded, { lr: 0.01, loss: 'mse', optimizer: { name: 'sgd', momentum: 0.9 } })
})
