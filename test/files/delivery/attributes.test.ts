// starts processes
import { execFileSync } from 'node:child_process'
import { chmodSync, globSync, mkdtempSync, readFileSync, rmSync, statSync } from 'node:fs'
import { join } from 'node:path'
import { crc32 } from 'node:zlib'
import t from 'tap'
import { packSnapshot } from '../../../files/index.ts'
import { noteGiven } from '../../../files/projects/journal.ts'
import { submitAgain, write } from '../job.ts'

const run = (cwd: string, commands: string) => execFileSync('sh', ['-ec', commands], { cwd })
const modeOf = (...path: string[]) => statSync(join(...path)).mode & 0o7777

const fill = (folder: string) => `mkdir -p ${folder} && cd ${folder}
  mkdir -m 700 private; mkdir step-9 step-10
  for name in private/a step-9/a step-10/a secret tool fixed; do echo $name >$name; done
  chmod 600 secret; chmod 775 tool; chmod 444 fixed
  ln step-9/a best
  for size in 1M 9M; do echo start >sparse-$size; truncate -s $size sparse-$size; echo end >>sparse-$size; truncate -s +99999 sparse-$size; done
  touch -d '2 hours ago' step-9; touch -d '1 hour ago' step-10`

/** Returns what `cp -a` keeps of all that is in a folder. */
function attributesIn(root: string, folder: string) {
  return globSync(`${folder}/**`, { cwd: root })
    .sort()
    .map(path => {
      const found = statSync(join(root, path))
      const file = found.isFile() && { links: found.nlink, isSmall: found.blocks < 200, sum: crc32(readFileSync(join(root, path))) }
      return { path, mode: found.mode.toString(8), modified: found.mtimeMs, ...file }
    })
}

function isCopy(t, copy: string, original: string, folder: string, what: string): void {
  const wanted = attributesIn(original, folder)
  // Node.js sets times only to a microsecond.
  const found = attributesIn(copy, folder).map((own, i) =>
    Math.abs(own.modified - wanted[i]?.modified) < 0.01 ? { ...own, modified: wanted[i].modified } : own
  )
  t.strictSame(found, wanted, what)
}

t.test('the private copy has the modes, times, hard links and holes of the project', async t => {
  const root = t.testdir({ project: { '.gitignore': 'ignored\n*.tmp' } })
  for (const folder of ['sent', 'ignored']) run(join(root, 'project'), `${fill(folder)}; touch left.tmp`)
  const { project, node } = await submitAgain(root, 'job')
  const { cwd, working } = await node('home', { hasOriginal: true })
  for (const folder of ['sent', 'ignored']) isCopy(t, cwd, project, folder, folder)
  t.same(await working.changes(), { changed: [], removed: [] })
})

t.test('results keep them on another trainer, in the project, in the run and after a resume', async t => {
  const root = t.testdir({ project: { out: {} } })
  const { project, out, node, fetch, tick, chain, lines } = await submitAgain(root, 'job')
  const [main, other] = [await node('home', { hasOriginal: true }), await node('away')]
  for (const commands of [fill('out'), 'cd out; echo more >>best; ln secret step-10/b; chmod 750 private; chmod 640 fixed; rm private/a']) {
    await tick()
    run(main.cwd, commands)
    await other.working.update(await main.working.save())
    await fetch({ hasEnded: false })
    isCopy(t, other.cwd, main.cwd, 'out', 'the other trainer')
    isCopy(t, project, main.cwd, 'out', 'the project')
  }
  t.ok(chain().reduce((sum, file) => sum + 512 * statSync(file).blocks, 0) < 2e6, 'the store keeps the holes of a large file')
  run(out, 'rm -r project-files')
  await fetch()
  isCopy(t, join(out, 'project-files'), main.cwd, 'out', 'the run')
  t.same(lines, [])

  run(project, 'rm -r out')
  const next = await submitAgain(root, 'next')
  for (const name of await packSnapshot(out, root, ['project'])) next.offered.set(name, join(root, name))
  const resumed = await next.node('third')
  await resumed.working.update()
  isCopy(t, resumed.cwd, main.cwd, 'out', 'the resumed job')
})

t.test('what is private stays so if the script has never seen it, and a setuid bit does not travel', async t => {
  const root = t.testdir({ project: { '.gitignore': 'hidden', hidden: { table: 'old' } } })
  run(join(root, 'project'), 'chmod 700 hidden; chmod 600 hidden/table')
  const { project, out, node, fetch } = await submitAgain(root, 'job')
  const { cwd, working } = await node('away')
  run(cwd, 'mkdir hidden; echo new >hidden/table; touch tool; chmod 4755 tool')
  await working.save()
  await fetch()
  for (const folder of [project, join(out, 'project-files'), join(out, 'replaced-files')])
    t.same([modeOf(folder, 'hidden'), modeOf(folder, 'hidden/table')], [0o700, 0o600], folder)
  t.equal(modeOf(project, 'tool'), 0o755)
})

t.test("a private file stays so if the script rewrites a node's copy from --share", async t => {
  const root = t.testdir({ project: { '.gitignore': 'table', table: 'old' }, 'job-home': { copy: 'old' } })
  const [path, local] = [join(root, 'project/table'), join(root, 'job-home/copy')]
  run(root, 'chmod 600 project/table')
  write(root, 'job-home/shared.json', JSON.stringify([{ path, local }]))
  const { node, fetch } = await submitAgain(root, 'job')
  const { cwd, working } = await node('home', { hasOriginal: true })
  // The audit hook replaces the link with a copy.
  run(cwd, 'rm table; touch table')
  noteGiven(working.journal.add, join(cwd, 'table'))
  write(cwd, 'table', 'new')
  await working.save()
  await fetch()
  t.same([readFileSync(path, 'utf8'), modeOf(path)], ['new', 0o600])
})

t.test('a log that the script keeps read-only grows, unless the user has protected it', async t => {
  // Root may write to any file.
  const isRoot = process.geteuid?.() === 0
  if (isRoot) process.seteuid?.(65_534)
  const root = mkdtempSync('/tmp/read-only-')
  t.teardown(() => {
    if (isRoot) process.seteuid?.(0)
    rmSync(root, { recursive: true })
  })
  write(root, 'project/train.py', 'code')
  const { project, node, fetch, lines } = await submitAgain(root, 'job')
  const { cwd, working, append } = await node('away')
  const add = async (line: string) => {
    await append('log', line)
    chmodSync(join(cwd, 'log'), 0o444)
    await working.save()
    await fetch({ hasEnded: false })
    chmodSync(join(cwd, 'log'), 0o644)
  }
  for (const line of ['1\n', '2\n', '3\n']) await add(line)
  t.same([readFileSync(join(project, 'log'), 'utf8'), modeOf(project, 'log'), lines], ['1\n2\n3\n', 0o444, []])
  chmodSync(join(project, 'log'), 0o400)
  await add('4\n')
  t.match(lines, [/EACCES/])
})
