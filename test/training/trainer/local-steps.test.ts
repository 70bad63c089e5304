import t from 'tap'
import { BatchSlices } from '../../../training/trainer/loops/batch-slices.ts'
import { continuedUntil, LastStepOffers } from '../../../training/trainer/loops/rounds/rounds-core.ts'

const at = (reached: number, start = 10, origin = 2) => ({ origin, start, reached })

t.test('a round continues up to the furthest member, if all members have the same one', async t => {
  t.equal(continuedUntil([at(10), at(17), at(13)], 10), 17)
  t.equal(continuedUntil([at(10), at(10)], 10), undefined, 'it has no step')
  t.equal(continuedUntil([at(17), at(0, 0, 0)], 10), undefined, 'a member is new')
  t.equal(continuedUntil([at(17), at(10, 5)], 10), undefined, 'a member has missed the commit')
  t.equal(continuedUntil([at(17), at(12, 10, 3)], 10), undefined, 'the samples were assigned differently')
  t.equal(continuedUntil([at(12), at(12), at(17)], 10, [[0, 1], [2]]), 17)
  t.equal(continuedUntil([at(12), at(13), at(17)], 10, [[0, 1], [2]]), undefined, 'the trainers of a node are apart')
})

t.test('a round ends at the highest offer, once all ranks have made one', async t => {
  const offers = new LastStepOffers(2)
  offers.add('a', 9)
  offers.add('a', 12)
  t.equal(offers.agreed, undefined)
  offers.add('b', 4)
  t.equal(offers.agreed, 9)
})

t.test("the trainers that are left of a node take all of that node's samples", async t => {
  const init = { spec: { globalBatch: 12, accumulate: 1 }, count: 100, world: 4, backups: 0, workers: [[0, 1, 3], [2]], present: [1, 2, 3] }
  const slices = init.present.map(rank => new BatchSlices({ ...init, rank }).next({ step: 0, epoch: 0, position: 0 }))
  t.equal(slices.map(({ start, end }) => `${start}-${end}`).join(), '0-5,9-12,5-9')
})
