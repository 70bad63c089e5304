import t from 'tap'
import {
  hasOtherConstants,
  judge,
  otherVariables,
  type Probe,
  probeSchema
} from '../../../../../training/trainer/loops/script/agreement-core.ts'

/** Returns a probe with a pass for each of these multiples of one gradient. */
function probe(factors: number[], fields: Partial<Probe> = {}): Probe {
  const passes = factors.map(factor => ({ loss: factor, gradient: [3 * factor, -4 * factor] }))
  const noise = { generators: [], keepsRandom: false, skipsDropout: false }
  const numbers = { settings: { 'lr of SGD': [0.1, 0.01] }, variables: { weight: 1, size: 8 }, constants: 1 }
  return { samples: 4, batch: 7, passes, platform: 'A100', bits: 24, phases: 1, ...numbers, ...noise, ...fields }
}

const reference = probe([1])
const kindOf = (...own: Parameters<typeof probe>) => judge(probe(...own), reference).kind

t.test('the tolerance follows the less precise trainer, and a larger difference is computed again', async t => {
  t.equal(kindOf([1.00005]), 'agrees')
  t.same(judge(probe([1.01]), reference), { kind: 'repeat', roundingBits: 20 })
  t.equal(kindOf([1.01], { bits: 8, platform: 'T4' }), 'agrees')
  t.equal(kindOf([1.01], { bits: 8 }), 'unsure', 'equal machines have no reason to use other types')
})

t.test('only a difference that repeats and far exceeds the effect of rounding keeps a trainer out', async t => {
  t.same(judge(probe([2, 2, 2]), reference), { kind: 'differs', difference: 'its gradient of the same 4 samples differs by 50 %' })
  t.equal(kindOf([2, 2, 2], { platform: 'T4', bits: 8 }), 'differs')
  t.equal(kindOf([2, 2.00002, 2]), 'unsure')
  t.equal(kindOf([2, 2, 1.8]), 'unsure')
  t.equal(kindOf([2, 2, 1]), 'agrees')
})

t.test('noise that cannot be made equal only gives a warning', async t => {
  const noises = [{ batch: 8 }, { generators: ['rng'] }, { platform: 'T4', keepsRandom: true }, { platform: 'CPU', skipsDropout: true }]
  for (const noise of noises) t.same([kindOf([2], noise), kindOf([1], noise)], ['unsure', 'agrees'])
  t.equal(kindOf([2, 2, 2], { keepsRandom: true }), 'differs', 'equal machines draw equal numbers')
})

t.test('noise does not excuse the gradient of a trainer with other code', async t => {
  t.same([kindOf([2], { batch: 8, hasOtherCode: true }), kindOf([1], { batch: 8, hasOtherCode: true })], ['differs', 'agrees'])
  t.equal(kindOf([2, 2.00002, 2], { hasOtherCode: true }), 'differs')
  t.equal(kindOf([2, 2, 1.8], { hasOtherCode: true }), 'unsure', 'rounding still does')
})

t.test('the losses stand in for gradients that have overflowed', async t => {
  const overflowed = (loss: number | string) => probeSchema.parse({ ...reference, passes: [{ loss, gradient: ['Infinity', 'nan'] }] })
  t.same(
    [1, 2, 'nan'].map(loss => judge(overflowed(loss), reference).kind),
    ['agrees', 'repeat', 'unsure']
  )
  t.equal(judge(overflowed('nan'), overflowed('Infinity')).kind, 'agrees')
})

t.test('a setting of an optimizer is compared directly, and other numbers are only named', async t => {
  const slower = probe([1], { settings: { 'lr of SGD': [0.1, 0.001] } })
  t.same(judge(slower, reference), { kind: 'differs', difference: 'its lr of SGD is 0.001 instead of 0.01' })
  const other = probe([1], { variables: { weight: 0.5, size: 8, further: 3 }, constants: 2 })
  t.equal(judge(other, reference).kind, 'agrees')
  t.same(otherVariables(other, reference), ['weight is 0.5 instead of 1'])
  t.same([hasOtherConstants(other, reference), hasOtherConstants({ ...other, platform: 'T4' }, reference)], [true, false])
})
