// starts processes
import { execFileSync } from 'node:child_process'
import { existsSync, readFileSync, realpathSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { scriptFolders } from '../../../files/index.ts'
import { listProject } from '../../../files/projects/index.ts'
import { submit, submitAgain, textsIn, write } from '../job.ts'

type Job = Awaited<ReturnType<typeof submit>>
type Node = Awaited<ReturnType<Job['node']>>

const HOME = { hasOriginal: true, keepsLocalFiles: true }
const TABLE = 'PRIVATE,row\n'.repeat(1000)
const hasLeaked = ({ offered }: Job) => [...offered.values()].some(file => readFileSync(file).includes('PRIVATE'))
const endOn = (node: Node, { project, since }: Job) =>
  scriptFolders.cleanUp({ job: 'job', submitted: since, spec: { project } }, { ...node, hasEnded: true, isSubmitter: true, log() {} })

/** Copies as `shutil.copy` does under the audit hook. */
function copy({ cwd, working }: Node, source: string, target: string): void {
  working.journal.add('opened', realpathSync(join(cwd, source)))
  write(cwd, target, readFileSync(join(cwd, source)))
}

t.test("a copy of the code takes no private file to another machine, and is whole in the user's project", async t => {
  const job = await submit(t, {
    '.gitignore': '*.csv\n*.pt\n/data',
    '.env': 'A=PRIVATE',
    '.aws': { credentials: 'PRIVATE' },
    'patients.csv': 'PRIVATE',
    'model.pt': 'PRIVATE weights',
    data: { deep: { 'table.txt': TABLE } },
    'settings.txt': t.fixture('symlink', '.env'),
    'alias.txt': t.fixture('symlink', 'patients.csv')
  })
  const { root, project, lines } = job
  execFileSync('cp', ['-rL', project, join(root, 'plain')])
  const [a, b] = [
    await job.node('a', { ...HOME, output: join(root, 'job-a/.output-cpu') }),
    await job.node('b', { output: join(root, 'b') })
  ]
  execFileSync('cp', ['-rL', a.cwd, join(root, 'copy')])
  const temporary = join(realpathSync(root), 'temporary')
  a.working.journal.add('temporary', temporary)
  for (const place of [join(a.cwd, 'code'), join(root, 'job-a/.output-cpu/code'), temporary])
    execFileSync('cp', ['-r', join(root, 'copy'), place])
  execFileSync('tar', ['-cf', 'code.tar', 'train.py', 'patients.csv'], { cwd: a.cwd })
  execFileSync('tar', ['-cf', 'only-code.tar', 'train.py'], { cwd: a.cwd })
  await b.working.update(await a.working.save({ isSettled: true, isLast: true }))
  t.notOk(hasLeaked(job))
  t.same(textsIn(join(b.cwd, 'code')), { 'train.py': 'code' })
  t.ok(existsSync(join(b.cwd, 'only-code.tar')))
  t.match(lines.join('\n'), /code\/alias.txt.* will stay on a only, because it has the content of a file that has not travelled/)
  t.match(lines.join('\n'), `${project}/code/.aws, ${project}/code/.env will stay on a only`)
  t.same([...b.working.journal.dangling.keys()], [join(b.cwd, 'alias.txt'), join(b.cwd, 'settings.txt')])

  await job.fetch()
  await endOn(a, job)
  t.equal(String(execFileSync('diff', ['-r', join(root, 'plain'), join(project, 'code')])), '')
  t.equal(readFileSync(join(project, 'runs/job/output/code/patients.csv'), 'utf8'), 'PRIVATE')
  const next = (await listProject(project)).flatMap(({ type, path }) => (type === 'file' ? path : []))
  t.same(next.sort(), ['.gitignore', 'code/.gitignore', 'code/train.py', 'only-code.tar', 'train.py'], 'they stay in the next job too')
})

t.test('a single copy stays under any name, also while it is incomplete, unless it is a checkpoint', async t => {
  const other = (name: string) => `${name} `.repeat(20)
  const first = await submit(t, {
    '.gitignore': '*.csv\nold/\nbert/\n*.json',
    '.env': 'A=PRIVATE',
    'patients.csv': TABLE,
    'unread.csv': other('same by chance'),
    old: { 'epoch-3.pt': other('weights') },
    bert: { 'model.safetensors': '', 'vocab.txt': other('words') }
  })
  const earlier = await first.node('earlier', HOME)
  write(earlier.cwd, 'state.json', other('result'))
  await earlier.working.save()
  await first.fetch()
  const job = await submitAgain(first.root, 'second')
  const [a, b] = [await job.node('a', HOME), await job.node('b')]
  copy(a, 'patients.csv', 'out/used.txt')
  copy(a, '.env', 'out/settings.txt')
  write(a.cwd, 'out/patients.csv', TABLE.slice(0, 8192))
  const results = { 'best.pt': 'old/epoch-3.pt', 'vocab.txt': 'bert/vocab.txt', 'kept.json': 'state.json' }
  for (const [name, source] of Object.entries(results)) copy(a, source, `out/${name}`)
  write(a.cwd, 'out/unread.csv', other('same by chance'))
  await b.working.update(await a.working.save())
  t.notOk(hasLeaked(job))
  t.same(Object.keys(textsIn(join(b.cwd, 'out'))).sort(), [...Object.keys(results), 'unread.csv'].sort())
})

for (const isNodeFirst of [true, false]) {
  t.test(
    `the project gets the last version of a file that was private for a time, if the node is ${isNodeFirst ? 'first' : 'last'}`,
    async t => {
      const job = await submit(t, { '.gitignore': '*.csv', 'patients.csv': TABLE })
      const [a, b] = [await job.node('a', HOME), await job.node('b')]
      write(a.cwd, 'now-private', 'result')
      await b.working.update(await a.working.save())
      await job.fetch({ hasEnded: false })
      for (const name of ['now-private', 'replaced-here', 'replaced-there']) copy(a, 'patients.csv', name)
      await a.working.save()
      await job.tick()
      write(a.cwd, 'replaced-here', 'result')
      await b.working.update(await a.working.save())
      write(b.cwd, 'replaced-there', 'result')
      await b.working.save()
      t.notOk(existsSync(join(b.cwd, 'now-private')))
      rmSync(join(job.project, 'patients.csv'))
      if (isNodeFirst) await endOn(a, job)
      await job.fetch()
      if (!isNodeFirst) await endOn(a, job)
      rmSync(join(job.project, 'runs'), { recursive: true, force: true })
      t.same(textsIn(job.project), { 'train.py': 'code', 'now-private': TABLE, 'replaced-here': 'result', 'replaced-there': 'result' })
      t.notOk(hasLeaked(job))
    }
  )
}
