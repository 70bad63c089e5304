import * as fc from 'fast-check'
import t from 'tap'
import { rendezvousOrder, rendezvousOwner } from '../../common/index.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment('seed', seed)

t.test('the owner is first in the order, with or without weights, and also when scores tie', async t => {
  const weights = fc.constantFrom(
    undefined,
    (name: string) => 1 + name.length,
    () => Number.POSITIVE_INFINITY
  )
  const agree = fc.property(fc.string(), fc.array(fc.string()), weights, (key, names, weight) => {
    return rendezvousOwner(key, names, weight) === rendezvousOrder(key, names, weight)[0]
  })
  await t.resolves(fc.assert(agree, { seed }))
})
