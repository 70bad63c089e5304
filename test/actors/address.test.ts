import * as fc from 'fast-check'
import t from 'tap'
import { address, formatAddress, parseAddress } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

t.test('an address with any key survives formatting and parsing', async t => {
  const key = fc.string({ minLength: 1, maxLength: 100, unit: 'grapheme' }).filter(k => !/[\p{Cc}]/u.test(k))
  await fc.assert(
    fc.property(fc.stringMatching(/^[a-z][a-z0-9-]{0,63}$/), key, (actor, key) => {
      const a = address(actor, key)
      t.same(parseAddress(formatAddress(a)), a)
    }),
    { seed }
  )
})

t.test('names and keys that could not be looked up again are refused with a one-line error', async t => {
  for (const [actor, key] of [
    ['', 'k'],
    ['A', 'k'],
    ['a b', 'k'],
    ['a', ''],
    ['a', 'x'.repeat(257)],
    ['a', 'new\nline'],
    ['x'.repeat(65), 'k']
  ]) {
    t.throws(() => address(actor!, key!), InvalidParametersError)
  }
  t.throws(() => parseAddress('no-slash'), InvalidParametersError)
})
