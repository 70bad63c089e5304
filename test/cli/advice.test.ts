// starts processes
import { execFileSync } from 'node:child_process'
import { mkdirSync, readdirSync, readFileSync, rmSync, utimesSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import type { InvalidParametersError } from '../../common/index.ts'
import { appliesTo, dashed } from '../../common/options/index.ts'
import { trainOptions } from '../../library/run-options.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { packScript, packSource } from '../../training/engines/pytorch/source.ts'
import { checkSpec } from '../../training/job/records.ts'
import { checkResumePoint } from '../../training/job/resume-point.ts'
import { codeFileName } from '../../training/names/pytorch.ts'
import { divergenceMessage } from '../../training/spec/failure-message.ts'
import { DivergenceDetector } from '../../training/trainer/run/divergence.ts'
import { FakeNode } from './fake-node.ts'
import { TestWorld } from './world.ts'

const ARGUMENTS = `-- --resume "it's" '$HOME' ''`
const KINDS = [
  `train.py ${ARGUMENTS}`,
  `'my src/train.py' --env TOKEN=secret --share data.txt`,
  `'my src/train.py' --project 'my src'`,
  `-m train ${ARGUMENTS}`,
  `--model 'my src/train.py:other'`
]

/** A project whose jobs store their code and two checkpoints, and then diverge. `paste` takes a line as a shell would. */
function project(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const cwd = join(world.folder, 'project')
  Object.assign(world, { cwd, env: { ...world.env, TOKEN: 'secret' } })
  const write = (path: string, content: string | Uint8Array) => {
    mkdirSync(dirname(join(cwd, path)), { recursive: true })
    writeFileSync(join(cwd, path), content)
    utimesSync(join(cwd, path), 1, 1)
  }
  for (const path of ['train.py', 'my src/train.py', 'my src/helper.py', 'data.txt']) write(path, 'import helper # 1')
  const paste = async (line: string, refusal?: InvalidParametersError) => {
    const node = new FakeNode({
      stateDir: join(world.folder, 'node'),
      events: [{ type: 'state', job: 'job-1', state: 'failed', message: divergenceMessage(9, 'the loss is NaN') }],
      files: [0, 4].map(position => ({
        name: `checkpoints/0000000${4 + position}/manifest.json`,
        text: JSON.stringify({ job: 'job-1', position })
      }))
    })
    const submit = node.submit.bind(node)
    node.refusal = refusal
    node.submit = async (spec: JobSpec) => {
      const { model, engine, scriptArgs } = checkSpec(spec)
      if (scriptArgs) for (const { name, content } of await packScript(model, spec.project)) write(`../my run/model/${name}`, content)
      else if (engine) write(`../my run/model/${codeFileName(model)}`, await packSource(model))
      return await submit(spec)
    }
    world.startEmbedded = async () => node
    world.stderr.text = ''
    const words = String(execFileSync('sh', ['-c', `printf '%s\\0' ${line}`])).split('\0')
    await world.mesh(...words.slice(2, -1))
    const { text } = world.stderr
    return { text, spec: node.submitted[0], advice: /(?:with|run): (npx mesh .*)/.exec(text)?.[1] ?? text }
  }
  return { cwd, write, paste, start: (kind: string) => paste(`npx mesh train --out '../my run' ${kind}`) }
}

const codeOf = ({ model, project, scriptArgs, env, share }: JobSpec) => ({ model, project, scriptArgs, env, share })

for (const kind of [...KINDS, '--model lenet --data digits --share-data']) {
  t.test(`the command after a failure resumes with the present code and another rate: ${kind}`, async t => {
    const { start, paste } = project(t)
    const first = await start(kind)
    const { spec, text } = await paste(first.advice)
    t.same(codeOf(spec), codeOf(first.spec), text)
    t.match(spec, { resume: /00000008$/, ...(spec.scriptArgs === undefined && { lr: first.spec.lr / 10 }) })
    t.notMatch(text, /warning|secret/)
  })
}

for (const kind of KINDS) {
  t.test(`--resume names the files that have changed, and its command uses them: ${kind}`, async t => {
    const { cwd, write, start, paste } = project(t)
    const first = await start(kind)
    const resume = `npx mesh train --resume '../my run' --steps 50${first.spec.env ? ' --env TOKEN=secret' : ''}`
    utimesSync(join(cwd, 'my src/train.py'), 2, 2)
    t.notMatch((await paste(resume)).text, /warning/)
    write('my src/train.py', 'import helper # 2')
    rmSync(join(cwd, 'my src/helper.py'))
    const stale = await paste(resume)
    t.match(stale.text, /^warning: (?=.*helper\.py).*train\.py.* have changed/)
    t.notMatch(stale.text, 'secret')
    const { spec, text } = await paste(stale.advice)
    t.same([codeOf(spec), spec.steps], [codeOf(first.spec), 50], text)
  })
}

t.test('the command for a resume that lacks earlier arguments has them all', async t => {
  const { start, paste } = project(t)
  await start("'my src/train.py' -- --scale 7 --lr 0.1")
  const refused = await paste("npx mesh train 'my src/train.py' --resume '../my run' -- --lr 0.001")
  t.equal(refused.spec, undefined)
  t.same((await paste(refused.advice)).spec.scriptArgs, ['--scale', '7', '--lr', '0.001'], refused.text)
})

const REFUSED = Object.entries(trainOptions).flatMap(([name, option]) => (appliesTo(option, 'script') ? [] : `--${dashed(name)}`))
const refusedFlagsIn = (text: string) => (text.match(/--[a-z][a-z\d-]*/g) ?? []).filter(flag => REFUSED.includes(flag))

t.test('a script whose data has changed within an epoch gets the command that begins the epoch again', async t => {
  const { start, paste } = project(t)
  const first = await start(KINDS[0])
  for (const isInPlace of [false, true]) {
    const saved = { progress: { step: 8, epoch: 1, position: 4 } }
    const check = async () => checkResumePoint('run', saved as never, checkSpec(first.spec), { description: 'other data', isInPlace })
    const { text, advice } = await paste(first.advice, await check().catch(error => error))
    t.same(refusedFlagsIn(text), [])
    t.match((await paste(advice)).spec, { resume: /00000004$/, scriptArgs: first.spec.scriptArgs })
  }
})

t.test('no message for a script advises a flag that scripts refuse', async t => {
  const findings: ((detector: DivergenceDetector) => unknown)[] = [
    detector => detector.checkLoss(5, Number.NaN, 1),
    detector => detector.checkProbe(5, 1e9, 1, false)
  ]
  for (const find of findings) {
    const detector = new DivergenceDetector([], false, false)
    find(detector)
    t.same(refusedFlagsIn(detector.error!.message), [])
  }
  const ofPython = ['_engine/script', '/_adapters', '/hf', '/lightning', '/accelerate'].map(name => `python/gradmesh${name}`)
  for (const name of [...ofPython, 'training/engines/script', 'training/trainer/script', 'training/trainer/loops/script']) {
    const folder = join(import.meta.dirname, '../..', name)
    const files = readdirSync(folder, { recursive: true, encoding: 'utf8' }).filter(file => /\.(py|ts)$/.test(file))
    // A comment puts a flag between backticks.
    t.same(refusedFlagsIn(files.map(file => readFileSync(join(folder, file), 'utf8').replaceAll('`--', '')).join()), [], name)
  }
})
