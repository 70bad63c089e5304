import t from 'tap'
import { EpochOrders, sampleOrder } from '../../datasets/index.ts'

t.test('the prefetched order is identical to the computed one, and adjacent epochs stay cached', async t => {
  for (const count of [0, 1, 2, 16_384, 16_385, 100_000]) {
    const orders = new EpochOrders({ count, seed: 7, epochs: 3 })
    const first = orders.get(0)
    await orders.idle()
    const second = orders.get(1)
    t.ok(Buffer.from(second.buffer).equals(Buffer.from(sampleOrder(count, 7, 1).buffer)), `${count} samples`)
    await orders.idle()
    t.equal(orders.get(0), first)
    t.equal(orders.get(1), second)
  }
})
