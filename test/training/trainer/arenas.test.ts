import t from 'tap'
import { checksum } from '../../../native/index.ts'
import { bytesOf, stateHash } from '../../../training/engines/arenas.ts'

t.test('hashing a large state covers all its bytes and yields to the event loop', async t => {
  const views = [5_000_000, 3].map(length => Float32Array.from({ length }, (_, i) => i))
  let turned = false
  setImmediate(() => {
    turned = true
  })
  const hash = await stateHash(...views)
  t.ok(turned)
  t.equal(Number.parseInt(hash, 16), checksum(bytesOf(views[1]!), checksum(bytesOf(views[0]!))))
})
