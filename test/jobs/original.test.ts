import t from 'tap'
import { rendezvousOrder } from '../../common/index.ts'
import { mainOrder, ORIGINAL_FEATURE } from '../../jobs/original.ts'
import { ranksOf } from '../../training/torchrun/worker/ranks-core.ts'

const slots = ['a/gpu:0', 'b/gpu:1', 'b/gpu:0', 'c/gpu:0']
const workers = slots.map(slot => ({ trainer: slot, slot, node: slot[0]!, endpoints: [] }))

t.test("the submitter's trainers come first, unless the job is an upload or no script", async t => {
  for (const job of 'jklmnop') {
    const record = { job, submitter: 'b', requires: [ORIGINAL_FEATURE] }
    const released = rendezvousOrder(`${job}/evaluation`, slots)
    t.same(mainOrder(record, workers), ['b/gpu:0', 'b/gpu:1', ...released.filter(slot => slot[0] !== 'b')])
    for (const other of [{ upload: {} }, { requires: [] }, { submitter: 'd' }])
      t.same(mainOrder({ ...record, ...other }, workers), released)
  }
})

t.test("a slot that the job must keep comes before the submitter's", async t => {
  const record = { job: 'j', submitter: 'a', requires: [ORIGINAL_FEATURE] }
  t.same(mainOrder(record, workers, 'b/gpu:1').slice(0, 2), ['b/gpu:1', 'b/gpu:0'])
})

t.test('the submitter has rank 0 under mesh run', async t => {
  const ranks = ranksOf(workers, 'b').map(({ slot, rank, nodeRank }) => `${slot} ${rank} ${nodeRank}`)
  t.same(ranks, ['b/gpu:0 0 0', 'b/gpu:1 1 0', 'a/gpu:0 2 1', 'c/gpu:0 3 2'])
})
