import { fileURLToPath } from 'node:url'
import t from 'tap'
import { largestDifference, Replica, samples } from '../support/parts-replica.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')

t.test('stages train as a plain loop does, also after an interrupted step and the death of one of them', { skip }, async t => {
  const file = new URL('../fixtures/parts/pipeline_decoder.py', import.meta.url)
  const optimizer = { name: 'sgd', clipNorm: 0.1 } as const
  const replica = new Replica(python, t.testdir(), { model: fileURLToPath(file), pipeline: 3, optimizer })
  t.teardown(() => replica.close())
  const steps = [[0, 1], [2, 3, 4, 5, 6], [7], Array.from({ length: 14 }, (_, i) => 8 + i), [22, 23, 24]]
  const batch = (step: number) => samples(steps[step]!)
  const [expected] = await Promise.all([runPython(python, file, [JSON.stringify(steps)]).then(JSON.parse), replica.start()])
  const names = replica.members.map(({ engine }) => engine.layout.parameters.map(({ name }) => name.split('.').slice(0, 2).join('.')))
  t.same(
    names.map(own => [...new Set(own)]),
    [['embedding.weight'], ['blocks.0', 'blocks.1', 'blocks.2'], []],
    'the last stage only borrows the embedding'
  )

  const outcomes = await replica.step(batch(0))
  t.same(new Set(outcomes.map(({ denominator, lossSum }) => `${denominator} ${lossSum}`)), new Set([`2 ${outcomes[2]!.lossSum}`]))
  await replica.step(samples([2, 3]), samples([4, 5, 6]))
  await replica.evaluate(samples([0, 1, 2], 'test'))
  await replica.step(batch(2))

  const abandoned = (step: number, parts: number[]) =>
    parts.map(part => t.rejects(replica.members[part]!.engine.forwardBackward(batch(step)), { name: 'AbortedError' }))
  // The first and the last stage exchange the embedding, and then wait for the middle one.
  const interrupted = abandoned(3, [0, 2])
  await replica.members[1]!.engine.replica!.gradientSquares('host')
  await Promise.all([replica.join(), ...interrupted])
  await replica.step(batch(3))

  const widowed = abandoned(4, [0, 2])
  await replica.replace(1)
  await Promise.all([replica.join(), ...widowed])
  await replica.step(batch(4))

  const difference = largestDifference(await replica.tensors(), expected.tensors)
  t.ok(difference < 1e-5, `the parameters and the buffer differ by ${difference}`)
  for (const [index, { lossSum, denominator }] of (await replica.evaluate(samples([0, 1, 2], 'test'))).entries()) {
    const { first, last } = (await replica.members[index]!.engine.metrics!())!
    const errors = [lossSum / denominator - expected.loss, first! - expected.first, last! - expected.last].map(Math.abs)
    t.ok(Math.max(...errors) < 1e-4, `the loss and the metrics of stage ${index + 1} differ by ${errors}`)
  }
})
