import t from 'tap'
import { checkFrozenValues, isFrozenValues } from '../../../training/checkpoint/frozen-values.ts'

const saved = { seed: 1, frozenValues: { a: '10 3 -4 5', b: '0 0 0 0' } }
const nothing = new Set<string>()

t.test('frozen parameters may differ in their last bits', async t => {
  t.same(checkFrozenValues('run', saved, { seed: 2, frozenValues: { a: '10.00001 3.00002 -4 5', b: '0 0 0 0' } }, nothing), [])
})

t.test('other frozen parameters are refused with the likely cause', async t => {
  const frozenValues = { a: '10 3 -4.1 5', b: '1e-6 0 0 0' }
  t.throws(() => checkFrozenValues('run', saved, { seed: 2, frozenValues }, nothing), {
    name: 'InvalidParametersError',
    message: /frozen parameters 'a' and 1 more, .* resume with --seed 1,/
  })
  t.throws(() => checkFrozenValues('run', saved, { seed: 1, frozenValues }, new Set(['a'])), /frozen parameter 'b', .* pretrained weights/)
})

t.test('a checkpoint of release 0.3.0 resumes, with a warning if the seed differs', async t => {
  t.same(checkFrozenValues('run', { seed: 1 }, saved, nothing), [])
  t.same(checkFrozenValues('run', { seed: 2 }, { seed: 1, frozenValues: {} }, nothing), [])
  t.match(checkFrozenValues('run', { seed: 2 }, saved, nothing), [/resume with --seed 2/])
})

t.test('only an object of strings is read from a manifest', async t => {
  t.same([saved.frozenValues, null, 'a', { a: 1 }].map(isFrozenValues), [true, false, false, false])
})
