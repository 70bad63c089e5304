import { deepStrictEqual } from 'node:assert'
import * as fc from 'fast-check'
import t from 'tap'
import { parseJson } from '../../common/index.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

t.test('an escaped key is not taken for the backslash of an earlier object', async t => {
  for (const key of ['\\', '"', '\n', '\t', '\\']) t.same(Object.keys(parseJson(JSON.stringify({ [key]: 1 }))), [key])
  t.same(Object.keys(parseJson('{"\\u00e9":1}')), ['é'])
  t.same(parseJson('[{"a\\\\b":1},{"a\\bb":2}]'), [{ 'a\\b': 1 }, { 'a\bb': 2 }])
})

t.test('any value is read as it was written', async () => {
  const string = fc.string({ unit: fc.constantFrom('\\', '"', '\n', 'n', ':', ' ', '1'), maxLength: 2 })
  const { value } = fc.letrec(tie => ({
    value: fc.oneof({ maxDepth: 4 }, string, fc.integer(), fc.array(tie('value'), { maxLength: 4 }), tie('object')),
    object: fc.dictionary(string, tie('value'), { maxKeys: 4, noNullPrototype: true })
  }))
  const property = fc.property(value, fc.nat(2), (written, indent) => {
    deepStrictEqual(parseJson(JSON.stringify(written, null, indent)), written)
  })
  await fc.assert(property, { seed, numRuns: 500 })
})

t.test('beside a backslash, repeated keys, __proto__, deep nesting and errors are treated as usual', async t => {
  t.same(Object.entries(parseJson('{"a":1,"\\\\" : 2,"a":3,"__proto__":{"b":4}}')), [
    ['a', 3],
    ['\\', 2],
    ['__proto__', { b: 4 }]
  ])
  t.doesNotThrow(() => parseJson(`${'{"\\\\":'.repeat(20_000)}1${'}'.repeat(20_000)}`))
  t.throws(() => parseJson('{"\\\\":}'), SyntaxError)
})
