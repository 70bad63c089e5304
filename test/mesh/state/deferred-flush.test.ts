import { copyFileSync, renameSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Store } from '../../../mesh/state/store.ts'

t.test('a deferred write can be read at once, and reaches the database if its log cannot be flushed', async t => {
  const file = join(t.testdir(), 'state.sqlite')
  const store = new Store(file)
  const kv = store.kv('notes')
  const flush = store.deferFlush(() => kv.put('a', Uint8Array.of(1)))
  t.same(kv.get('a'), Uint8Array.of(1))
  await flush

  renameSync(`${file}-wal`, `${file}-hidden`)
  await store.deferFlush(() => kv.put('b', Uint8Array.of(2)))
  copyFileSync(file, `${file}-copy`)
  const copy = new Store(`${file}-copy`)
  t.same(copy.kv('notes').keysBetween('', 'z'), ['a', 'b'])
  t.equal(store.fault(), undefined)
  for (const open of [store, copy]) open.close()
})
