import t from 'tap'
import { openDataset } from '../../datasets/index.ts'

const data = 'digits?train=23&test=5&seed=1'

t.test('one in n training samples is held out and replaces the test split', async t => {
  const whole = await openDataset(data)
  const held = await openDataset(`${data}&validation=4`)
  t.equal(held.uri, `${whole.uri}&validation=4`)
  t.equal((await openDataset(held.uri)).fingerprint.digest, held.fingerprint.digest)
  t.not(held.fingerprint.digest, whole.fingerprint.digest)
  t.match(held.fingerprint, { count: 18, testCount: 5 })
  const image = (split: typeof whole.train, id: number) => {
    const [into, labels] = [new Float32Array(784), new Int32Array(1)]
    split.read([id], into, labels)
    return `${labels[0]}: ${into.join()}`
  }
  const ids = Array.from({ length: 23 }, (_, id) => id)
  const expected = ids.map(id => image(whole.train, id))
  const { train, test } = held
  const out = ids.slice(0, test.count).map(id => expected.indexOf(image(test, id)))
  t.same(
    out.map(id => Math.floor(id / 4)),
    [0, 1, 2, 3, 4],
    'one of each four'
  )
  t.ok(new Set(out.map(id => id % 4)).size > 1, 'the position varies, because the data may cycle through the classes')
  t.same(
    ids.slice(0, train.count).map(id => image(train, id)),
    expected.filter((_, id) => !out.includes(id))
  )
  t.throws(() => image(train, 18), { name: 'InvalidParametersError', message: /ids range from 0 to 17/ })
})

t.test('an impossible validation ratio is rejected', async t => {
  await t.rejects(openDataset(`${data}&validation=24`), { name: 'InvalidParametersError', message: /has only 23 training samples.*lower/ })
  await t.rejects(openDataset(`${data}&validation=1`), { name: 'InvalidParametersError', message: /'validation'.*integer from 2 to 1000/ })
})
