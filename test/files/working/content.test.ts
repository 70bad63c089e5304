// runs long
import { appendFileSync, readFileSync, renameSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { deliver } from '../../../files/delivery/delivery.ts'
import { entryAt } from '../../../files/projects/index.ts'
import { submit, submitAgain, textsIn, write } from '../job.ts'

const HOME = { hasOriginal: true }

for (const [kind, ignored] of Object.entries({ submitted: '', ignored: 'out' })) {
  t.test(`a file that is ${kind} and opened for appending arrives as the script has left it`, async t => {
    const long = 'a'.repeat(200_000)
    const out = { rewritten: 'old', later: 'old\n', shell: 'old\n', long }
    const { project, node, fetch } = await submit(t, { '.gitignore': ignored, out })
    const { cwd, working, append } = await node('a', HOME)
    appendFileSync(join(cwd, 'out/shell'), 'of another program\n')
    for (const name of Object.keys(out)) await append(`out/${name}`, 'line\n')
    write(cwd, 'out/rewritten', 'a new text')
    write(cwd, 'out/long', `${long.slice(0, 30_000)}b${long}`)
    await working.save()
    await fetch({ hasEnded: false })
    write(cwd, 'out/later', 'new\nline\nline\n')
    await working.save()
    await fetch()
    t.same(textsIn(project), textsIn(cwd))
  })

  t.test(`a restart restores ${kind} files, except those whose deletion a snapshot has`, async t => {
    const out = { 'last.pt': 'whole', table: 'row\n', deep: { gone: 'text' }, obsolete: '' }
    const { project, node } = await submit(t, { '.gitignore': ignored, out })
    const { cwd, working, append } = await node('a', HOME)
    rmSync(join(cwd, 'out/obsolete'))
    await working.save()
    const saved = textsIn(cwd)
    renameSync(join(cwd, 'out/last.pt'), join(cwd, 'out/prev.pt'))
    write(cwd, 'out/last.pt', 'wh')
    await append('out/table', 'lost\n')
    rmSync(join(cwd, 'out/deep'), { recursive: true })
    await working.update(undefined, { changes: 'discard' })
    t.same(textsIn(cwd), saved)
    t.equal(await working.save(), undefined, 'what is restored is no result')
    t.equal(readFileSync(join(project, 'out/last.pt'), 'utf8'), 'whole')
  })
}

t.test("what somebody purges from a private folder stays in the project, but the script's deletions count", async t => {
  const { project, node, fetch, lines } = await submit(t, { purged: 'given', removed: '', 'by-program': '' })
  const { cwd, working, journal } = await node('a')
  working.journal.add('watched', cwd)
  working.journal.add('rewritten', join(cwd, 'result'))
  for (const name of ['result', 'native']) write(cwd, name, 'saved')
  await working.save()
  await fetch({ hasEnded: false })
  working.journal.add('removed', join(cwd, 'removed'))
  for (const name of ['purged', 'removed', 'result', 'native']) rmSync(join(cwd, name))
  await working.save()
  t.match(lines, [/^result, purged has disappeared on a/])
  write(journal, '../program', '')
  rmSync(join(cwd, 'by-program'))
  await working.save()
  await fetch()
  await working.update(undefined, { changes: 'discard' })
  for (const folder of [project, cwd]) t.same(textsIn(folder), { 'train.py': 'code', purged: 'given', result: 'saved' })
})

t.test("the user's file stays if the script has tried to build on it on a machine that lacks it", async t => {
  const out = { db: 'SQLite format 3\0earlier', 'best.json': '{}', table: 'old\n', model: 'old' }
  const { project, node, fetch, lines } = await submit(t, { '.gitignore': 'out', out })
  const { cwd, working, append } = await node('a')
  for (const name of ['db', 'best.json', 'table']) working.journal.add('sought', join(cwd, 'out', name))
  for (const name of ['db', 'db-wal', 'model']) write(cwd, `out/${name}`, 'new')
  for (const name of ['best.json', 'table']) await append(`out/${name}`, 'new\n')
  await working.save()
  await fetch()
  t.same(textsIn(join(project, 'out')), { ...out, table: 'old\nnew\n', model: 'new' })
  t.match(lines.at(-2), /could not see the earlier .*out\/table/)
  t.match(lines.at(-1), /^out\/best.json, out\/db, out\/db-wal did not go .* --share .*; see \S+project-files$/)
})

t.test('a job that follows another into a numbered folder replaces its results', async t => {
  const { root, project } = await submit(t)
  for (const name of ['first', 'second']) {
    const { node, fetch } = await submitAgain(root, name)
    const { cwd, working } = await node('a')
    write(cwd, 'runs/exp1/model', name)
    await working.save()
    await fetch()
  }
  t.same(textsIn(join(project, 'runs')), { 'exp1/model': 'second' })
})

t.test('a delivery refuses a copy that differs, and repairs what release 0.6.0 has taken for appended', async t => {
  const { root, project, out, since } = await submit(t, { best: 'old' })
  write(root, 'source', 'rewritten')
  const entry = { ...entryAt(root, 'source')!, appended: { at: 3, isNew: false } }
  const files = new Map([['best', { entry, file: join(root, 'source'), offset: 0 }]])
  const init = { project, out, since, receipt: 'job' }
  const { problems } = await deliver(files, { ...init, copy: async (_, file) => write('', file, 'rewritteN') }, false)
  t.match([problems, textsIn(project).best], [[/the copy differs/], /^old$/])
  await deliver(files, init, true)
  t.equal(textsIn(project).best, 'rewritten')
})

t.test('a delivered file that the script removes and begins again as a log has only the new lines', async t => {
  const { project, node, fetch } = await submit(t)
  const first = await node('a', HOME)
  write(first.cwd, 'log', 'old\n')
  await first.working.save()
  await fetch({ hasEnded: false })
  rmSync(join(first.cwd, 'log'))
  await first.working.save()
  const second = await node('b')
  await second.working.update()
  await second.append('log', 'new\n')
  await second.working.save()
  await fetch()
  t.equal(textsIn(project).log, 'new\n')
})
