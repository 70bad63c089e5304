import { join } from 'node:path'
import t from 'tap'
import { writeSafetensors } from '../../../../actors/training/checkpoint/safetensors.ts'
import type { JobRecord } from '../../../../actors/training/job/records.ts'
import { BestModel } from '../../../../actors/training/trainer/run/best-model.ts'
import { jobOf } from '../job/jobs.ts'

const create = (spec: Partial<JobRecord['spec']>, digest = 'a') =>
  BestModel.of({ spec: jobOf(spec).spec, fingerprint: { digest } } as JobRecord)!

t.test('a job stops after the given number of evaluations without improvement', async t => {
  t.equal(create({}), undefined)
  const best = create({ keepBest: 'accuracy', earlyStop: 2 })
  const record = (step: number, accuracy: number) => {
    best.record(step, { accuracy, loss: -step }, Float32Array.of(step))
    return best.stopsEarly
  }
  t.same([record(1, 0.5), record(2, 0.4), record(3, 0.6), record(4, 0.6), record(4, 0.6)], [false, false, false, false, false])
  t.ok(record(5, 0.1))
  t.match(best.model, { step: 3, evaluation: { accuracy: 0.6 }, parameters: Float32Array.of(3) })
  t.throws(() => best.record(6, { loss: 1 }, Float32Array.of(6)), /has no accuracy; pass --keep-best loss/)
})

t.test('a checkpoint passes the best model on, unless the metric or the data has changed', async t => {
  const path = join(t.testdir(), 'state.safetensors')
  const first = create({ earlyStop: 1 })
  first.record(1, { loss: 1 }, Float32Array.of(7, 8))
  first.record(2, { loss: 2 }, Float32Array.of(9, 9))
  const { tensors, metadata } = first.save()
  await writeSafetensors(path, tensors, metadata)
  const others = [create({ earlyStop: 1 }), create({ earlyStop: 2 }), create({ keepBest: 'accuracy' }), create({ earlyStop: 1 }, 'b')]
  for (const other of others) await other.load(path, 2)
  t.same(
    others.map(other => `${other.stopsEarly} ${other.model?.parameters}`),
    ['true 7,8', 'false 7,8', 'false undefined', 'false undefined']
  )
})
