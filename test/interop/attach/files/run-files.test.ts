import { cpSync, existsSync, mkdirSync, readdirSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { networkUnavailable } from '../../../hosts/index.ts'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'
import { PAUSE_FILE, remoteUser } from '../../support/remote-user.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'accelerate')
const script = (name: string) => new URL(`../../fixtures/scripts/${name}`, import.meta.url)
t.setTimeout(900_000)

t.test("without a node, a script's files are in its project and in --out, from which it resumes with a flag", { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const project = join(cluster.folder, 'project')
  mkdirSync(project)
  cpSync(script('resumes_with_flag.py'), join(project, 'train.py'))
  const run = async (...args: string[]) => {
    const flags = ['--embedded', '--python', python, '--nproc-per-node', '1', '--restart-arg', '--resume']
    const { child, output } = cluster.command(['run', 'train.py', ...flags, ...args], {}, ['env', '-C', project])
    await ended(child)
    t.equal(child.exitCode, 0, output())
    t.notMatch(output(), /warning: /)
  }
  await run('--out', 'runs/a', '--', '--epochs', '2')
  t.equal(readFileSync(join(project, 'result.txt'), 'utf8'), '[0, 1], resumed: False')
  rmSync(join(project, 'out'), { recursive: true })
  await run('--out', 'runs/b', '--resume', 'runs/a')
  for (const folder of ['.', 'runs/b/project-files'])
    t.equal(readFileSync(join(project, folder, 'result.txt'), 'utf8'), '[0, 1, 2, 3], resumed: True')
  t.same(readdirSync(join(project, 'runs/b')).sort(), ['project-files', 'rank-0', 'replaced-files'])
})

t.test('on nodes that share no folder, for a user with a token', { skip: skip || networkUnavailable() }, async t => {
  t.setTimeout(800_000)
  const files = { 'best_model.py': script('best_model.py'), 'train.py': script('resumes_with_flag.py') }
  const { laptop, project, mesh, start } = await remoteUser(t, { python, files })

  await t.test('what a script without PyTorch saves in its working directory returns, and what cannot return is named', async t => {
    const writes = ['model.pt', 'cache/data.bin', '../outside.txt'].map(name => `open("${name}", "w").write("weights")\n`)
    laptop.write({ 'project/plain.py': `import os\nos.mkdir("cache")\n${writes.join('')}` })
    laptop.write({ 'project/.meshignore': 'cache/\n' })
    const { code, text } = await mesh('run', 'plain.py', '--nnodes', '1', '--out', 'runs/plain')
    t.equal(code, 0, text)
    for (const folder of ['.', 'runs/plain/project-files']) t.equal(readFileSync(join(project, folder, 'model.pt'), 'utf8'), 'weights')
    t.match(text, /cache will stay on .* because .meshignore lists it/)
    t.match(text, /outside.txt will stay on .* because it is outside the project's folder/)
    t.notOk(existsSync(join(project, 'cache')) || existsSync(join(project, '../outside.txt')))
  })

  for (const [folder, result] of [
    ['{checkpoint_dir}', 'runs/best-0'],
    ['trained', 'trained']
  ] as const) {
    await t.test(`all ranks load the Trainer's best model from ${folder}`, async t => {
      const out = folder === 'trained' ? 'runs/best-1' : result
      const { code, text } = await mesh('run', 'best_model.py', '--nnodes', '2', '--all-trainers', '--out', out, '--', folder)
      t.equal(code, 0, text)
      t.same(text.match(/final error .*/g)?.sort(), ['final error 0.0 on rank 0', 'final error 0.0 on rank 1'])
      t.same(readdirSync(join(project, result)).sort(), ['checkpoint-1', 'checkpoint-3'])
    })
  }

  await t.test('a script continues from its relative path after the node of rank 0 is lost', async t => {
    const job = await start('run', 'train.py', '--nnodes', '2', '--restart-arg=--resume', '--', '--pause-while', PAUSE_FILE)
    const main = await job.hostThatPrinted(/epoch 1 is done/)
    main.powerOff()
    const { code, text } = await job.ended
    t.equal(code, 0, text)
    t.equal(readFileSync(join(project, 'result.txt'), 'utf8'), '[0, 1, 2, 3], resumed: True')
    t.equal(text.match(/epoch 0 is done/g)?.length, 1)
  })
})
