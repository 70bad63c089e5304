import { fileURLToPath } from 'node:url'
import t from 'tap'
import { largestDifference, Replica, samples } from '../support/parts-replica.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')

t.test('sharded parts train as a plain loop does, also after an interrupted step and the death of one of them', { skip }, async t => {
  const file = new URL('../fixtures/parts/shard_tagger.py', import.meta.url)
  const optimizer = { name: 'sgd', clipNorm: 0.5 } as const
  const replica = new Replica(python, t.testdir(), { model: fileURLToPath(file), shard: 2, recompute: true, optimizer })
  t.teardown(() => replica.close())
  const steps = [[0, 1], [2, 3, 4, 5, 6], [7], [8, 9, 10, 11], [12, 13, 14]] as const
  const batch = (step: number) => samples([...steps[step]!])
  const [expected] = await Promise.all([runPython(python, file, [JSON.stringify(steps)]).then(JSON.parse), replica.start()])
  const entries = replica.members.map(({ engine }) => engine.layout.parameters[0])
  t.match(entries, [
    { name: 'embedding.weight', shape: [6, 7], whole: { shape: [11, 7], row: 0 } },
    { name: 'embedding.weight', shape: [5, 7], whole: { shape: [11, 7], row: 6 } }
  ])

  const [first, second] = await replica.step(batch(0))
  t.same([first!.denominator, first!.lossSum], [2, second!.lossSum], 'both parts have the outcome of the replica')
  await replica.step(samples([2, 3]), samples([4, 5, 6]))
  await replica.evaluate(samples([0, 1, 2], 'test'))
  await replica.step(batch(2))

  const alone = () => replica.members[0]!.engine.forwardBackward(batch(3))
  const interrupted = t.rejects(alone(), { name: 'AbortedError' }, 'a part whose mate never starts the step')
  await replica.members[1]!.engine.replica!.gradientSquares('host')
  await Promise.all([replica.join(), interrupted])
  await replica.step(batch(3))

  const widowed = t.rejects(alone(), { name: 'AbortedError' }, 'a part whose mate dies')
  await Promise.all([replica.replace(1), widowed])
  await replica.join()
  await replica.step(batch(4))

  const difference = largestDifference(await replica.tensors(), expected.tensors)
  t.ok(difference < 1e-5, `the parameters differ by ${difference}`)
  const outcomes = await replica.evaluate(samples([0, 1, 2, 3, 4], 'test'))
  for (const [index, { lossSum, denominator }] of outcomes.entries()) {
    const { first, last, rows } = (await replica.members[index]!.engine.metrics!())!
    const errors = [lossSum / denominator - expected.loss, first! - expected.first, last! - expected.last, rows! - 5].map(Math.abs)
    t.ok(Math.max(...errors) < 1e-4, `the loss and the metrics of part ${index} differ by ${errors}`)
  }
})
