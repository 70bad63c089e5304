import { closeSync, mkdirSync, openSync, readFileSync, renameSync, statSync, truncateSync, utimesSync, writeSync } from 'node:fs'
import { join } from 'node:path'
import { crc32 } from 'node:zlib'
import t from 'tap'
import { MAX_COPIED } from '../../../files/projects/borrowing.ts'
import { MIN_OBJECT_BYTES } from '../../../files/snapshots/objects.ts'
import { submit, submitAgain, textsIn, write } from '../job.ts'

const roomOf = (...files: string[]) => files.reduce((sum, file) => sum + 512 * statSync(file).blocks, 0)
const sumOf = (...path: string[]) => crc32(readFileSync(join(...path)))

t.test('a file that grows by a hole takes no room in the store or on another trainer', async t => {
  const { node, chain } = await submit(t)
  const [main, other] = [await node('a'), await node('b')]
  const [file, copy] = [join(main.cwd, 'buffer'), join(other.cwd, 'buffer')]
  write(main.cwd, 'buffer', 'header\0')
  await other.working.update(await main.working.save())
  const { ino } = statSync(copy)
  truncateSync(file, MIN_OBJECT_BYTES + 5)
  const descriptor = openSync(file, 'r+')
  for (const position of [4090, 600_000, MIN_OBJECT_BYTES]) writeSync(descriptor, 'some rows', position)
  closeSync(descriptor)
  await other.working.update(await main.working.save())
  t.same([sumOf(copy), statSync(copy).ino], [sumOf(file), ino])
  t.ok(roomOf(...chain()) < 1e5, 'the store')
  t.ok(roomOf(copy) < 1e5, 'the other trainer')
})

t.test('a folder that the script renames keeps its time, and the holes of a borrowed file in it', async t => {
  const root = t.testdir({ project: { '.gitignore': 'last', last: { buffer: 'header\0' } } })
  truncateSync(join(root, 'project/last/buffer'), MAX_COPIED.bytesOfOne + 1)
  for (const path of ['last/buffer', 'last']) utimesSync(join(root, 'project', path), 1000, 1000)
  const { project, node } = await submitAgain(root, 'job')
  const { cwd, working } = await node('a', { hasOriginal: true })
  renameSync(join(cwd, 'last'), join(cwd, 'previous'))
  const { changed } = await working.changes()
  const times = [...changed.map(({ entry }) => entry.modified), statSync(join(cwd, 'previous')).mtimeMs]
  t.same([sumOf(cwd, 'previous/buffer'), times], [sumOf(project, 'last/buffer'), [1e6, 1e6, 1e6]])
  t.ok(roomOf(join(cwd, 'previous/buffer')) < 1e5)
})

t.test('a result outside the project arrives although it has an earlier time than the one that it replaces', async t => {
  const { root, out, node, fetch } = await submit(t)
  const { working } = await node('a')
  mkdirSync(join(root, 'named'))
  working.journal.add('named', join(root, 'named'), Date.now())
  // `shutil.copy2` gives a copy the time of its original.
  for (const epoch of [3, 2, 1]) {
    write(root, 'named/best', `epoch ${epoch}`)
    utimesSync(join(root, 'named/best'), epoch, epoch)
    await working.save()
  }
  await fetch()
  t.equal(readFileSync(join(out, 'outside-files', root, 'named/best'), 'utf8'), 'epoch 1')
})

t.test('times choose only between versions that two nodes have written since the same snapshot', async t => {
  const { project, node, fetch } = await submit(t)
  const [a, b] = [await node('a'), await node('b')]
  const save = ({ cwd }, name: string, time: number) => {
    write(cwd, name, String(time))
    utimesSync(join(cwd, name), time, time)
  }
  const barrier = async () => {
    for (const { working } of [a, b]) await working.save()
    await a.working.update()
  }
  save(a, 'first', 2)
  save(b, 'first', 1)
  save(a, 'second', 1)
  save(b, 'second', 2)
  save(a, 'ordered', 2)
  await barrier()
  save(b, 'ordered', 1)
  await barrier()
  await fetch()
  for (const folder of [a.cwd, b.cwd, project]) t.same(textsIn(folder), { 'train.py': 'code', first: '2', second: '2', ordered: '1' })
})
