// runs long
import { readFileSync, renameSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { packSnapshot } from '../../../files/index.ts'
import { lengthToKeep, MAX_CHAIN_LENGTH } from '../../../files/snapshots/chain-core.ts'
import { isObject, snapshotChain } from '../../../files/snapshots/names.ts'
import { submit, write } from '../job.ts'

const weights = (value: number) => Buffer.alloc(2 ** 23, Buffer.of(0, value))
const has = (folder: string, name: string, value: number) => readFileSync(join(folder, name)).equals(weights(value))
const inodeOf = (file: string) => statSync(file).ino
const bytesOf = (files: Iterable<string>) => [...files].reduce((sum, file) => sum + statSync(file).size, 0)

/** Writes a checkpoint as a script does under the audit hook. */
function save({ cwd, working }, name: string, value: number): string {
  const file = join(cwd, name)
  working.journal.add('rewritten', file)
  rmSync(file, { force: true })
  writeFileSync(file, weights(value))
  return file
}

t.test('a log that grows is stored once, also beside checkpoints that come and go', async t => {
  const { project, node, fetch, offered, chain } = await submit(t)
  const [a, b] = [await node('a'), await node('b')]
  let expected = 'line\n'.repeat(1e6)
  await a.append('train.log', expected)
  for (let step = 0; step < 5; step++) {
    await b.working.update(await a.working.save())
    await a.append('train.log', `${step}\n`)
    expected += `${step}\n`
    save(a, `${step}.pt`, step)
    rmSync(join(a.cwd, `${step - 2}.pt`), { force: true })
  }
  await b.working.update(await a.working.save())
  await fetch()
  for (const folder of [b.cwd, project])
    t.ok(readFileSync(join(folder, 'train.log'), 'utf8') === expected && has(folder, '3.pt', 3) && has(folder, '4.pt', 4))
  t.ok(bytesOf([...offered.values()].filter(file => !isObject(file))) < 1.01 * expected.length)
  t.equal(new Set([...offered.values()].filter(isObject).map(inodeOf)).size, 5, 'each checkpoint is copied once')
  const last = save(a, 'last.pt', 5)
  await a.working.save({ isSettled: true, isLast: true })
  t.ok(chain().map(inodeOf).includes(inodeOf(last)), 'the result of a script that has ended is not copied')
})

t.test('an edit of a result changes no other copy, and an unseen writer gets no link', async t => {
  const { project, out, node, fetch, offered } = await submit(t)
  const a = await node('a')
  save(a, 'seen.pt', 1)
  writeFileSync(join(a.cwd, 'unseen.pt'), weights(2))
  await a.working.save()
  t.same(snapshotChain([...offered.keys()].slice(1)), [], 'a snapshot without one of its objects does not count')
  await fetch()
  for (const file of [join(project, 'seen.pt'), join(out, 'project-files/seen.pt'), join(a.cwd, 'unseen.pt')]) writeFileSync(file, 'edit')
  renameSync(join(project, 'seen.pt'), join(project, 'edited.pt'))
  await fetch()
  await a.working.update(undefined, { changes: 'discard' })
  for (const folder of [project, join(out, 'project-files'), a.cwd]) t.ok(has(folder, 'seen.pt', 1) && has(folder, 'unseen.pt', 2))
})

t.test('native code may overwrite a saved file in place', async t => {
  const { project, node, fetch } = await submit(t)
  const a = await node('a')
  const file = save(a, 'last.pt', 1)
  const { ino, mtimeMs } = statSync(file)
  await a.working.save()
  t.has(statSync(file), { ino, mtimeMs, nlink: 1 })
  writeFileSync(file, 'torn')
  await fetch()
  t.ok(has(project, 'last.pt', 1))
})

t.test('if it does so before the node has its copy, the snapshot is given up, and the next one has all files', async t => {
  const { project, node, fetch, tick, chain, lines } = await submit(t)
  const a = await node('a')
  const [file] = [save(a, 'last.pt', 1), save(a, 'other.pt', 3)]
  await tick()
  await a.working.take()
  writeFileSync(file, weights(2))
  await t.rejects(a.working.replicate())
  t.same(chain(), [])
  t.match(lines, [/last.pt has changed while it was saved/])
  await a.working.save()
  writeFileSync(file, 'torn')
  await fetch()
  t.ok(has(project, 'last.pt', 2) && has(project, 'other.pt', 3))
})

t.test('a log of 20,000 parts is copied only a few times', async t => {
  const chain = []
  let [written, longest] = [0, 0]
  for (let part = 0; part < 20_000; part++) {
    const liveBytes = chain.splice(lengthToKeep(chain)).reduce((sum, link) => sum + link.liveBytes, 1e6)
    longest = Math.max(longest, chain.push({ liveBytes, deadBytes: 0, hasLiveObjects: false }))
    written += liveBytes
  }
  t.equal(longest, MAX_CHAIN_LENGTH)
  t.ok(written / 20e9 < 8, `it was written ${written / 20e9} times`)
})

t.test("a resumed run's large files are objects, which an edit in the run's folder does not change", async t => {
  const { root, out, node, offered, chain } = await submit(t)
  write(out, 'project-files/last.pt', weights(1))
  write(out, 'project-files/notes.txt', 'text')
  for (const name of await packSnapshot(out, root, ['project'])) offered.set(name, join(root, name))
  write(out, 'project-files/last.pt', 'edit')
  t.ok(has('', chain().find(isObject)!, 1))
  const { cwd, working } = await node('a')
  await working.update()
  t.ok(has(cwd, 'last.pt', 1) && readFileSync(join(cwd, 'notes.txt'), 'utf8') === 'text')
})
