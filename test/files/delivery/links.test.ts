// runs long
import { chmodSync, copyFileSync, existsSync, readFileSync, rmSync, statSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { findDeliveredFiles, packSnapshot, Snapshot } from '../../../files/index.ts'
import { isObject } from '../../../files/snapshots/names.ts'
import { writeHashNote } from '../../../system/disk/index.ts'
import { submit, submitAgain } from '../job.ts'

const weights = (value: number) => Buffer.alloc(2 ** 23, Buffer.of(0, value))
const holds = (file: string, value: number) => readFileSync(file).equals(weights(value))
const inodeOf = (...parts: string[]) => statSync(join(...parts)).ino

/** Writes a checkpoint as a script does under the audit hook. */
function save({ cwd, working }, name: string, value: number): string {
  const file = join(cwd, name)
  working.journal.add('rewritten', file)
  rmSync(file, { force: true })
  writeFileSync(file, weights(value))
  return file
}

t.test("a run folder shares a large file with the node, and the project's is a file of its own", async t => {
  const { project, out, node, fetch, chain } = await submit(t)
  const a = await node('a')
  const { mtimeMs } = statSync(save(a, 'last.pt', 1))
  await a.working.save()
  const object = chain().find(isObject)!
  await fetch({ local: { mayLink: false } })
  t.equal(statSync(object).nlink, 1, 'the node would not notice an edit')
  await fetch({ local: { mayLink: true } })
  await fetch({ local: { mayLink: true } })
  t.has(statSync(join(out, 'project-files/last.pt')), { ino: inodeOf(object), nlink: 2 })
  t.equal(Math.round(statSync(object).mtimeMs - mtimeMs), 0)
  writeFileSync(join(project, 'last.pt'), 'edit')
  t.ok(holds(object, 1))
})

t.test("a replaced file shares its bytes with the earlier run's copy, unless either has been edited", async t => {
  const first = await submit(t)
  const a = await first.node('a')
  const names = ['same.pt', 'edited-in-project.pt', 'edited-in-run.pt']
  for (const name of names) save(a, name, 1)
  await a.working.save()
  await first.fetch()
  // These edits keep the size and the samples of a quick digest, and the first one also keeps the time.
  const edited = weights(1).fill(7, 100_000, 100_001)
  const { atimeMs, mtimeMs } = statSync(join(first.project, names[1]))
  await first.tick()
  writeFileSync(join(first.project, names[1]), edited)
  utimesSync(join(first.project, names[1]), atimeMs / 1000, mtimeMs / 1000)
  writeFileSync(join(first.out, 'project-files', names[2]), edited)

  const second = await submitAgain(first.root, 'second')
  const b = await second.node('a')
  for (const name of names) save(b, name, 2)
  await b.working.save()
  await second.fetch()
  const replaced = (name: string) => join(second.out, 'replaced-files', name)
  t.equal(inodeOf(replaced(names[0])), inodeOf(first.out, 'project-files', names[0]))
  t.ok(readFileSync(replaced(names[1])).equals(edited))
  t.ok(holds(replaced(names[2]), 1))
})

t.test('with --own-results, the project gets links, and a resumed run finds the files wherever a later job has moved them', async t => {
  const first = await submit(t)
  const { root, project, out } = first
  const a = await first.node('a')
  for (const [i, name] of ['kept.pt', 'replaced.pt', 'deleted.pt'].entries()) save(a, name, i + 1)
  writeFileSync(join(a.cwd, 'notes.txt'), 'small')
  await a.working.save()
  await first.fetch({ local: { mayLink: true }, ownResults: true })
  t.ok(first.chain().some(file => inodeOf(file) === inodeOf(project, 'kept.pt')))
  t.same([existsSync(join(out, 'project-files/kept.pt')), existsSync(join(out, 'project-files/notes.txt'))], [false, true])

  const second = await submitAgain(root, 'second')
  const b = await second.node('a')
  save(b, 'replaced.pt', 9)
  await b.working.save()
  await second.fetch({ local: { mayLink: true }, ownResults: true })
  rmSync(join(project, 'deleted.pt'))
  const found = await findDeliveredFiles(out, project)
  t.same([found.has('deleted.pt'), found.get('deleted.pt')], [true, undefined])
  const names = await packSnapshot(out, root, ['project'], found)
  const given = (await Snapshot.read(names.map(name => join(root, name)))).below('project')
  t.same([...given.keys()], ['kept.pt', 'notes.txt', 'replaced.pt'])
  t.ok(holds(given.get('kept.pt')!.file, 1) && holds(given.get('replaced.pt')!.file, 2))
})

t.test('equal files that a node stores as one stay separate for the user', async t => {
  for (const ownResults of [false, true]) {
    const { project, out, node, fetch, chain, offered } = await submit(t)
    const a = await node('a')
    const [last, best] = [save(a, 'last.pt', 1), join(a.cwd, 'best.pt')]
    copyFileSync(last, best)
    for (const file of [last, best]) utimesSync(file, 2e9, 2e9)
    await a.working.save()
    const [object] = chain().filter(isObject)
    for (const name of offered.keys()) if (isObject(name)) offered.set(name, object)
    await fetch({ local: { mayLink: true }, ownResults })
    const folder = ownResults ? project : join(out, 'project-files')
    writeFileSync(join(folder, 'last.pt'), 'edit')
    t.ok(holds(join(folder, 'best.pt'), 1))
  }
})

t.test("a script's last files move into the project once it cannot run again, and a private one stays private", async t => {
  const { project, node, fetch, tick } = await submit(t)
  const a = await node('a')
  const file = save(a, 'last.pt', 1)
  chmodSync(save(a, 'secret.pt', 2), 0o600)
  await a.working.save({ isSettled: true, isLast: true })
  await tick()
  await fetch({ local: { mayLink: true }, ownResults: true, hasEnded: false })
  t.notOk(existsSync(join(project, 'last.pt')))
  await fetch({ local: { mayLink: true }, ownResults: true })
  t.equal(inodeOf(project, 'last.pt'), inodeOf(file))
  t.equal(statSync(join(project, 'secret.pt')).mode & 0o777, 0o600)
})

t.test("a linked file that the user edits during the job stays the user's, and the job saves its own again", async t => {
  const { project, out, node, fetch, chain, lines } = await submit(t)
  const a = await node('a')
  save(a, 'last.pt', 1)
  await a.working.save()
  await writeHashNote(chain().find(isObject)!, 'id')
  await fetch({ local: { mayLink: true }, ownResults: true, hasEnded: false })
  writeFileSync(join(project, 'last.pt'), 'edit')
  await a.working.save({ isSettled: true, isLast: true })
  await fetch({ local: { mayLink: true }, ownResults: true })
  t.equal(readFileSync(join(project, 'last.pt'), 'utf8'), 'edit')
  t.ok(holds(join(out, 'project-files/last.pt'), 1))
  t.match(lines, [/^last.pt did not go into .* has changed meanwhile; see \S+project-files$/])
})

for (const ownResults of [false, true]) {
  t.test(`an edit of a linked file after the job costs only that file${ownResults ? ', with --own-results' : ''}`, async t => {
    const { project, out, node, fetch, offered, edited, lines } = await submit(t)
    const a = await node('a')
    save(a, 'first.pt', 1)
    await a.working.save()
    const object = [...offered.keys()].find(isObject)!
    save(a, 'second.pt', 2)
    await a.working.save()
    const options = { local: { mayLink: true }, ownResults, replaces: true }
    await fetch(options)
    const linked = join(ownResults ? project : join(out, 'project-files'), 'first.pt')
    writeFileSync(linked, 'edit')
    edited.add(object)
    rmSync(join(project, 'second.pt'))
    await fetch(options)
    t.equal(readFileSync(linked, 'utf8'), 'edit')
    t.ok(holds(join(project, 'second.pt'), 2), 'a file of a later snapshot returns')
    t.equal(holds(join(project, 'first.pt'), 1), !ownResults)
    const kept = ownResults ? '' : "the project still has the job's first.pt, and "
    t.same(lines, [
      `the nodes have lost the job's first.pt, which has been edited in place through a hard link; ${kept}the script's other files are complete`
    ])
    t.equal((await findDeliveredFiles(out, project)).get('first.pt'), ownResults ? undefined : join(project, 'first.pt'))
  })
}
