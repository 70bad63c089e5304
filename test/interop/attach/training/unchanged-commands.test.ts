// Runs verify, compare, sweep and train on a project that does not import gradmesh.
import { execFile } from 'node:child_process'
import { cpSync, existsSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t, { type Test } from 'tap'
import { createProject, isClose, rowsOf } from '../../fixtures/compare/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('transformers', 'pytorch_lightning')
const options = { skip, timeout: 1_800_000 }
t.setTimeout(options.timeout)

async function run(t: Test, line: string, expectedCode = 0) {
  const project = await createProject(t, python, [])
  cpSync(new URL('../../fixtures/unchanged', import.meta.url), project.folder, { recursive: true })
  const { code, output } = await project.mesh(`${line} --python ${python}`)
  t.comment(output)
  t.equal(code, expectedCode)
  for (const name of ['out', 'lightning_logs']) t.notOk(existsSync(join(project.folder, name)), `the project has no ${name}`)
  return { ...project, output }
}

t.test('a plain loop stops with its line and the remedy', { ...options }, async t => {
  t.match((await run(t, 'train plain.py', 2)).output, /plain\.py:7: .*use mesh python plain\.py; .*port it/)
})

t.test("a comparison of a module has stock's score", { ...options }, async t => {
  const flags = '--strategy allreduce --delay constant --trainers 2 --seeds 1 --no-baselines --score val_loss --out runs/compare'
  const { read, folder } = await run(t, `compare -m app.fit ${flags}`)
  const { stdout } = await promisify(execFile)(python, ['-m', 'app.fit'], { cwd: folder })
  isClose(t, rowsOf(read('runs/compare/results.csv'))[0]!.score, Number(stdout.trim().split('\n').at(-1)), 'allreduce')
})

t.test("a sweep ranks its trials by the Trainer's evaluation", { ...options }, async t => {
  const { output, read } = await run(t, 'sweep train.py --vary learning_rate=0.0001,0.01 --out runs/sweep')
  t.match(output, /best by eval_loss: trial 2.*\nflags -- --learning_rate 0\.01\n/)
  t.ok(existsSync(join(rowsOf(read('runs/sweep/results.csv'))[0]!.out!, 'project-files/out/model.safetensors')))
})

for (const script of ['-m app.fit', 'train.py']) {
  t.test(`verify ${script} finds it equal to its stock run, and equal through failures`, { ...options }, async t => {
    const { output } = await run(t, `verify ${script}`)
    t.match(output, /agrees with the original in 12 steps.*\nthe runs agree in 12 steps/)
    t.notMatch(output, /warning/)
  })
}
