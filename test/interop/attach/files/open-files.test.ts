import { cpSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { write } from '../../../files/job.ts'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { defaults } from '../../../processes/defaults.ts'
import { runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip, timeout: 300_000 }
t.setTimeout(900_000)

/** Makes two equal projects, and runs plain Python in one. */
async function setUp(t: Test, name: string, files: Record<string, string | Uint8Array> = {}) {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const [plain, project] = ['plain', 'project'].map(folder => join(cluster.folder, folder))
  for (const [path, content] of Object.entries({ ...files, 'train.py': readFileSync(script(name)) })) write(plain, path, content)
  cpSync(plain, project, { recursive: true })
  await runAlone(python, plain, ['train.py'])
  const train = (...args: string[]) =>
    cluster.command(['train', 'train.py', '--embedded', '--python', python, ...args], {}, ['env', '-C', project])
  const differing = (...paths: string[]) => paths.filter(path => !readFileSync(join(project, path)).equals(readFileSync(join(plain, path))))
  return { cluster, project, train, differing }
}

t.test("each trainer's memory maps show what its script writes to their files", { ...options }, async t => {
  const { train, differing } = await setUp(t, 'maps_files.py', { '.gitignore': 'data', 'data/given.bin': Buffer.alloc(17e6) })
  const { child, output } = train('--trainers', '2')
  await ended(child)
  t.equal(child.exitCode, 0, output())
  t.notMatch(output(), /warning: .*\.bin/)
  t.same(differing('result.json', 'made.bin', 'data/given.bin'), [])
})

t.test("a stop runs the script's cleanup and saves its open files, which a resume continues", { ...options }, async t => {
  const { train, differing } = await setUp(t, 'keeps_files_open.py')
  const first = train('--trainers', '1', '--out', 'runs/a', '--', 'slow')
  await until('the fourth epoch', () => first.output().includes('may be stopped'), 120_000)
  first.child.kill('SIGINT')
  await ended(first.child)
  t.notMatch(first.output(), /warning|Traceback|Exception/)
  t.same(differing('finally.txt', 'exit.txt'), [])
  const second = train('--trainers', '1', '--resume', 'runs/a', '--', 'fast')
  await ended(second.child)
  t.equal(second.child.exitCode, 0, second.output())
  t.same(differing('labels.bin', 'scores.bin', 'rows.bin'), [])
})

t.test("a preemption has the script's cleanup close its files, and keeps nothing else of that cleanup", { ...options }, async t => {
  const { cluster, project, differing } = await setUp(t, 'closes_an_archive.py', { 'pending.txt': '', 'train.log': 'earlier\n' })
  const outside = join(cluster.folder, 'outside')
  write(outside, 'slow', '')
  const { client } = await cluster.join('node', ['--python', python, '--no-warm-start'])
  const flags = ['--node', join(cluster.folder, 'node'), '--', outside]
  const { child, output } = cluster.command(['train', 'train.py', ...flags], {}, ['env', '-C', project])
  await until('the third step', () => output().includes('may be preempted'), 120_000)
  await client.submit({ ...defaults, model: 'mlp?hidden=2', data: 'digits?train=32&test=8', batch: 16, priority: 9 })
  await until('the preemption', () => output().includes('was preempted'), 120_000)
  rmSync(join(outside, 'slow'))
  await ended(child)
  t.equal(child.exitCode, 0, output())
  t.notMatch(output(), /are not saved|Traceback/)
  t.same(differing('steps.zip', 'ends.txt', 'train.log'), [])
  t.equal(readFileSync(join(outside, 'ends.txt'), 'utf8'), readFileSync(join(project, 'ends.txt'), 'utf8'))
})

t.test('a job waits for a program that the script has left writing', { ...options }, async t => {
  const { project, train } = await setUp(t, 'leaves_a_program.py')
  const { child, output } = train('--trainers', '1')
  await ended(child)
  t.equal(child.exitCode, 0, output())
  t.equal(readFileSync(join(project, 'late.txt'), 'utf8'), 'written after the end\n')
})
