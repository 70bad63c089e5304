// `npm run test:accuracy` trains LeNet nine times, which takes too long for `npm test`.
import t from 'tap'
import { embedded, train } from '../test/processes/embedded.ts'

t.setTimeout(900_000)
t.test(
  'after one epoch of 4,000 samples, 2 and 4 trainers are within half a point of the accuracy of one trainer, over three seeds',
  { timeout: 900_000 },
  async t => {
    const seeds = [1, 2, 3]
    const means = new Map<number, number>()
    for (const trainers of [1, 2, 4]) {
      const node = await embedded(t, trainers)
      let sum = 0
      for (const seed of seeds) {
        const run = await train(node, { data: 'digits?train=4000&test=2000', trainers, batch: 64 / trainers, seed, logEvery: 1000 })
        t.comment(`seed ${seed}, ${trainers} trainers: ${(run.accuracy * 100).toFixed(2)} %`)
        sum += run.accuracy
      }
      means.set(trainers, (sum / seeds.length) * 100)
      await node.close()
    }
    for (const trainers of [2, 4]) {
      const difference = Math.abs(means.get(trainers)! - means.get(1)!)
      t.ok(difference <= 0.5, `${trainers} trainers differ by ${difference.toFixed(2)} points`)
    }
  }
)
