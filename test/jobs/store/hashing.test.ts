// starts processes
import { hash, randomBytes } from 'node:crypto'
import { readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { getPriority } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { digestId } from '../../../actors/index.ts'
import { describe } from '../../../jobs/files/file-store.ts'
import { copyAndHash } from '../../../jobs/store/content.ts'
import { WriteHash, writeAtomically } from '../../../system/disk/index.ts'
import { until } from '../../actors/meshes.ts'

async function* partsOf(content: Uint8Array): AsyncGenerator<Uint8Array> {
  for (const [start, end] of [[0, 8], [8, 8], [8, 9_000_001], [9_000_001]]) yield content.subarray(start, end)
}

t.test('a file is hashed while it is written, unless that would slow the write', async t => {
  const [path, content] = [join(t.testdir(), 'file'), randomBytes(12e6)]
  for (const isFast of [true, false]) {
    const sum = new WriteHash(isFast ? 0 : Number.POSITIVE_INFINITY)
    await writeAtomically(path, sum.through(partsOf(content)))
    t.ok(readFileSync(path).equals(content))
    t.same(sum.digest(), isFast ? hash('sha256', content, 'buffer') : undefined)
  }
})

t.test('a large file is copied and hashed in one pass, and only that thread gives way', async t => {
  const [folder, content, priority] = [t.testdir(), Buffer.alloc(51e6, randomBytes(1001)), getPriority()]
  writeFileSync(join(folder, 'source'), content, { mode: 0o640 })
  for (const isAwaited of [false, true]) {
    rmSync(join(folder, 'copy'), { force: true })
    const awaited = new AbortController()
    const copying = copyAndHash(join(folder, 'source'), join(folder, 'copy'), awaited.signal)
    if (isAwaited) {
      await until('the copy to begin', () => (statSync(join(folder, 'copy'), { throwIfNoEntry: false })?.size ?? 0) > 0)
      awaited.abort()
    }
    // A clone is not read.
    t.equal((await copying) ?? (await describe(folder, 'copy')).cid, digestId(hash('sha256', content, 'buffer')))
    t.ok(readFileSync(join(folder, 'copy')).equals(content))
  }
  t.same([statSync(join(folder, 'copy')).mode, getPriority()], [statSync(join(folder, 'source')).mode, priority])
  await t.rejects(copyAndHash(join(folder, 'source'), join(folder, 'no/folder')), { code: 'ENOENT' })
})
