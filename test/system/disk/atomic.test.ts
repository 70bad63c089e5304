import { randomBytes } from 'node:crypto'
import { readdirSync, readFileSync, statSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { copyDurably, createFolderAtomically, isTemporary, writeAtomically, writeAtomicallySync } from '../../../system/disk/index.ts'

for (const write of [writeAtomically, writeAtomicallySync]) {
  t.test(`${write.name} replaces a file only when the new content is complete`, async t => {
    const folder = t.testdir({ file: 'old' })
    const path = join(folder, 'file')
    function* parts(fails: boolean) {
      yield 'a'
      t.equal(readFileSync(path, 'utf8'), 'old')
      t.equal(readdirSync(folder).filter(isTemporary).length, 1)
      if (fails) throw new Error('no more parts')
      yield Buffer.from('b')
    }
    await t.rejects(async () => write(path, parts(true)), /no more parts/)
    await write(path, parts(false), { mode: 0o600, flush: 'entry' })
    t.equal(readFileSync(path, 'utf8'), 'ab')
    t.equal(statSync(path).mode & 0o777, 0o600)
    t.same(readdirSync(folder), ['file'])
    await t.rejects(async () => write(join(path, 'below'), ['x']), { code: 'ENOTDIR', syscall: 'open' })
  })
}

t.test('of several calls that create one folder, one wins, and a failed call leaves nothing', async t => {
  const parent = t.testdir()
  const path = join(parent, 'folder')
  await t.rejects(
    createFolderAtomically(path, folder => writeFile(join(folder, 'missing', 'a'), '')),
    { code: 'ENOENT' }
  )
  await Promise.all(['a', 'b', 'c'].map(name => createFolderAtomically(path, folder => writeFile(join(folder, name), ''))))
  t.equal(readdirSync(path).length, 1)
  t.same(readdirSync(parent), ['folder'])
})

t.test('a file that is flushed in several pieces is written and copied whole, also if it is read-only', async t => {
  const folder = t.testdir()
  const content = randomBytes(2 ** 25 + 1)
  await writeAtomically(join(folder, 'a'), [content], { mode: 0o444 })
  await copyDurably(join(folder, 'a'), join(folder, 'b'))
  t.ok(readFileSync(join(folder, 'b')).equals(content))
})
