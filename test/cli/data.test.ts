// starts processes
import { readFileSync } from 'node:fs'
import t from 'tap'
import { TestWorld } from './world.ts'

t.test('--skip-bad leaves the shape and the scaling of greyscale images unchanged', async t => {
  const image = (i: number) => ({ 'x.png': readFileSync(new URL(`../datasets/recorded/grey-${i}.png`, import.meta.url)) })
  const folder = t.testdir({ train: { a: image(0), b: image(1) }, test: { a: image(2) } })
  const world = new TestWorld()
  t.teardown(() => world.close())
  for (const flags of [[], ['--skip-bad']])
    t.equal(await world.mesh('data', 'show', `images:${folder}`, ...flags, '--no-sheet', '--json'), 0)
  const [plain, skipping] = world.stdout.records.filter(record => record.type === 'data')
  t.strictSame(plain.inputs[0].shape, [3, 8, 8])
  t.strictSame([skipping.inputs, skipping.statistics, skipping.digest], [plain.inputs, plain.statistics, plain.digest])
})
