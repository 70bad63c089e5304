import t, { type Test } from 'tap'
import type { JobStatus } from '../../web/api-types.ts'
import { Histories } from '../../web/history/histories.ts'
import { LastValues } from '../../web/history/last-values.ts'

const script = (job: string, state = 'done') => ({ job, state, step: 2, spec: { scriptArgs: ['--amp'] } }) as JobStatus
const values = [
  { name: 'f1', value: 0.25, step: 2 },
  { name: 'bleu', value: 30, step: 1 }
]

function create(t: Test): { last: LastValues; reads: string[]; signals: AbortSignal[] } {
  const reads: string[] = []
  const signals: AbortSignal[] = []
  const histories = new Histories(async (job, history, loaded, signal) => {
    reads.push(job)
    signals.push(signal)
    if (job === 'unreadable') throw new Error('no access')
    history.add({ type: 'values', job, step: 1, time: 0, values: { f1: 0.5, bleu: 30 } })
    history.add({ type: 'values', job, step: 2, time: 0, values: { f1: 0.25 } })
    loaded()
  })
  t.teardown(() => histories.close())
  return { last: new LastValues(histories), reads, signals }
}

t.test('a finished job is read once, and again only if a node returns', async t => {
  const { last, reads, signals } = create(t)
  for (const nodes of ['AB', 'AB', 'A']) t.same(await last.of([script('a')], new Set(nodes)), [{ job: 'a', values }])
  t.same(reads, ['a'])
  t.ok(signals[0].aborted, 'its history is not kept')
  await last.of([script('a')], new Set('AC'))
  t.same(reads, ['a', 'a'])
  t.same(await last.of([], new Set()), [], 'a deleted job is forgotten')
})

t.test('a job that cannot be read hides no other, and a running job is read again at its end', async t => {
  const { last, reads } = create(t)
  for (const state of ['running', 'running', 'done'])
    t.same(await last.of([script('a', state), script('unreadable')], new Set()), [{ job: 'a', values }])
  t.same(reads, ['unreadable', 'a', 'a'])
})
