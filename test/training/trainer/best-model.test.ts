import { join } from 'node:path'
import t from 'tap'
import type { NamedRange } from '../../../training/checkpoint/named-state.ts'
import { writePartFile } from '../../../training/checkpoint/part-files.ts'
import { writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { BestModel } from '../../../training/trainer/run/best-model.ts'
import { jobOf } from '../job/jobs.ts'

const whole: NamedRange = { name: 'w', shape: [2], offset: 0, size: 2, arena: 'parameters' }
const row = (row: number): NamedRange => ({ ...whole, shape: [1], size: 1, whole: { shape: [2], row } })

const create = (spec: Partial<JobRecord['spec']>, digest = 'a', range = whole) =>
  BestModel.of({ job: { spec: jobOf(spec).spec, fingerprint: { digest } } as JobRecord, ranges: () => [range], initialize: () => {} })!

t.test('a job stops after the given number of evaluations without improvement', async t => {
  t.equal(create({}), undefined)
  const best = create({ keepBest: 'accuracy', earlyStop: 2 })
  const record = (step: number, accuracy: number) => {
    best.record(step, { accuracy, loss: -step }, Float32Array.of(step, 0))
    return best.stopsEarly
  }
  t.same([record(1, 0.5), record(2, 0.4), record(3, 0.6), record(4, 0.6), record(4, 0.6)], [false, false, false, false, false])
  t.ok(record(5, 0.1))
  t.match(best.history, { step: 3, evaluation: { accuracy: 0.6 } })
  t.same(await best.parameters(), Float32Array.of(3, 0))
  t.throws(() => best.record(6, { loss: 1 }, Float32Array.of(6)), /has no accuracy; pass --keep-best loss/)
})

t.test('an unsplit checkpoint passes the best model on, unless the metric or the data has changed', async t => {
  const path = join(t.testdir(), 'state.safetensors')
  const history = { version: 1, metric: 'loss', data: 'a', step: 1, evaluation: { loss: 1 }, lastStep: 2, since: 1 }
  const tensors = Object.entries({ w: [9, 9], '@best': [7, 8] }).map(([name, data]) => ({
    name,
    shape: [2],
    data: Float32Array.from(data)
  }))
  await writeSafetensors(path, tensors, { best: JSON.stringify(history) })
  const others = [
    ...[create({ earlyStop: 1 }), create({ earlyStop: 2 }), create({ earlyStop: 2 }, 'a', row(1))],
    ...[create({ keepBest: 'accuracy' }), create({ earlyStop: 1 }, 'b')]
  ]
  for (const other of others) await other.load([path], { parameters: 2 })
  t.same(await Promise.all(others.map(async other => `${other.stopsEarly} ${other.history && (await other.parameters())}`)), [
    ...['true 7,8', 'false 7,8', 'false 8'],
    ...['false undefined', 'false undefined']
  ])
})

t.test('the parts of a model copy their best rows from one checkpoint to the next', async t => {
  const folder = t.testdir()
  const write = async (name: string, part: number, best: BestModel, parameters: Float32Array) => {
    const [path, saved, none] = [join(folder, `${name}-${part}`), best.save(), new Float32Array(0)]
    await writePartFile(path, [row(part)], { parameters, optimizer: none, state: none }, undefined, saved)
    await saved.wrote(path, { parts: 2 })
    return path
  }
  const [second, third]: string[][] = [[], []]
  for (const part of [0, 1]) {
    const [best, arena] = [create({ keepBest: 'loss' }, 'a', row(part)), Float32Array.of(7 + part)]
    best.record(1, { loss: 1 }, arena)
    await write('first', part, best, arena)
    best.record(2, { loss: 2 }, arena.fill(0))
    second.push(await write('second', part, best, arena))
    best.record(3, { loss: 0 }, arena)
    third.push(await write('third', part, best, arena))
  }
  const unsplit = create({ keepBest: 'loss' })
  await unsplit.load(second, { parts: 2 })
  t.same(await unsplit.parameters(), Float32Array.of(7, 8))
  await unsplit.load([second[0], third[1]], { parts: 2 })
  t.equal(unsplit.history, undefined, 'parts of two models are not mixed')
})
