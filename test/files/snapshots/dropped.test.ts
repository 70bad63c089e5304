// starts processes
import { execFileSync, spawnSync } from 'node:child_process'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { RankFiles } from '../../../training/torchrun/worker/rank-files.ts'
import { WorkingFolders } from '../../../training/torchrun/worker/working-folders.ts'
import { submitAgain, write } from '../job.ts'

const skip =
  spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', tmpdir()]).status !== 0 && 'only root can mount a file system'
const WEIGHTS = Buffer.alloc(2 ** 23, Buffer.of(0, 1))

/** The second node's script has written a checkpoint, of which no copy fits on the disk. */
async function withoutRoom(t) {
  const root = mkdtempSync(join(tmpdir(), 'dropped-'))
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=12m,mode=700', 'tmpfs', root])
  t.teardown(() => {
    execFileSync('umount', ['--lazy', root])
    rmSync(root, { recursive: true })
  })
  mkdirSync(join(root, 'project'))
  const { node, lines, tick } = await submitAgain(root, 'job')
  const [a, b] = [await node('a'), await node('b')]
  // A file whose time is before the worker's start counts as left by an earlier one.
  await tick(Date.now())
  b.working.journal.add('rewritten', join(b.cwd, 'last.pt'))
  writeFileSync(join(b.cwd, 'last.pt'), WEIGHTS)
  return { a, b, lines, makeRoom: () => execFileSync('mount', ['-o', 'remount,size=64m', root]) }
}

t.test('mesh run saves the files of all nodes after the second has dropped a snapshot', { skip }, async t => {
  const { a, b, makeRoom } = await withoutRoom(t)
  const ranks = [a, b].map(({ working, folder }) => new RankFiles(working, folder))
  const folders = new WorkingFolders(2, (node, method, request) =>
    method === 'saveFiles' ? ranks[node].save(request, 1) : ranks[node].update(request)
  )
  await t.rejects(folders.save(false, { isRegular: true }))
  await t.resolves(b.working.replicate(), 'the node does not build on that snapshot')
  makeRoom()
  write(a.cwd, 'notes.txt', 'text')
  await folders.save(false)
  for (const { cwd } of [a, b]) {
    t.ok(readFileSync(join(cwd, 'last.pt')).equals(WEIGHTS))
    t.equal(readFileSync(join(cwd, 'notes.txt'), 'utf8'), 'text')
  }
})

t.test('a copy that does not fit is not begun, and each warning says so', { skip }, async t => {
  const { b, lines, makeRoom } = await withoutRoom(t)
  const message = /the disk has no room for a copy of project\/last.pt/
  for (const storage of ['a link', 'a copy']) await t.rejects(b.working.save(), { message, code: 'ENOSPC' }, storage)
  t.match(lines, [message])
  makeRoom()
  t.ok(await b.working.save())
})
