// Single cases of the generation logic. The scenario `trainers-come-and-go` in test/simulation runs it under random faults.
import t from 'tap'
import type { GroupRecord } from '../../../jobs/records.ts'
import { Generation, Generations } from '../../../training/trainer/loops/generations-core.ts'

function recordOf(generation: number, trainers = ['a', 'b']): GroupRecord {
  return {
    ...{ job: 'j', generation, algorithm: 'allreduce', founders: 2, voters: ['n'], forced: false, reason: '' },
    members: trainers.map(trainer => ({ trainer, node: 'n', slot: trainer, endpoints: [] })),
    resume: { step: 7, epoch: 0, position: 70, hash: 'agreed', from: ['a'] }
  }
}
const replicaAt = (step: number) => ({ initialised: true, progress: { step, epoch: 0, position: 10 * step } })

t.test('a trainer never enters a generation below its fence, even one that it had accepted before', async t => {
  const generations = new Generations('b')
  generations.accept(recordOf(1))
  generations.freeze(3)
  generations.accept(recordOf(2))
  t.same([generations.enter(), generations.latest?.generation], [false, 1])
  generations.accept(recordOf(3))
  t.same([generations.enter(), generations.enter(), generations.freeze(3)], [true, false, false])
  const third = generations.current!
  generations.accept(recordOf(4, ['a']))
  t.same([generations.enter(), third.signal.aborted, generations.current], [true, true, undefined])
})

t.test('a copy that is interrupted or has the wrong hash is not reported as a state', async t => {
  for (const outcome of ['frozen', 'other', 'agreed']) {
    const generation = new Generation(recordOf(2), 'b')
    const replica = replicaAt(6)
    const tasks = generation.acquireState(replica)
    t.same(tasks.next().value, { type: 'fetch', donor: 'a' })
    if (outcome === 'frozen') {
      generation.end()
      t.throws(() => tasks.next(), { name: 'AbortedError' })
    } else {
      t.same(tasks.next().value, { type: 'hash' })
      if (outcome === 'other') t.throws(() => tasks.next(outcome), /has hash other, but the group agreed on agreed/)
      else t.same([tasks.next(outcome).done, replica], [true, replicaAt(7)])
    }
    t.equal(replica.initialised, outcome === 'agreed', outcome)
  }
})

t.test('a trainer whose node did not vote keeps its state if the hash matches', async t => {
  const tasks = new Generation(recordOf(2), 'b').acquireState(replicaAt(7))
  t.same([tasks.next().value, tasks.next('agreed').done], [{ type: 'hash' }, true])
})

t.test('a trainer reports the generation of its state, and not the latest one that it knows', async t => {
  const generations = new Generations('b')
  const replica = replicaAt(7)
  const reported = () => generations.report(replica).generation
  generations.accept(recordOf(2))
  generations.enter()
  const tasks = generations.current!.acquireState(replica)
  tasks.next()
  t.equal(reported(), 0, 'its state has yet to be compared')
  tasks.next('agreed')
  t.equal(reported(), 2)
  for (const record of [recordOf(3, ['a']), recordOf(4)]) {
    generations.accept(record)
    generations.enter()
    t.equal(reported(), 2, `generation ${record.generation} has not changed its state`)
  }
  generations.freeze(6)
  generations.accept({ ...recordOf(5), resume: { ...recordOf(5).resume, from: ['b'] } })
  t.same([generations.enter(), reported()], [false, 5], 'a generation that it never enters may start from its state')
})

t.test('a trainer that is frozen before its first generation says so until it enters a later one', async t => {
  const generations = new Generations('b')
  t.notOk(generations.frozen)
  generations.freeze(2)
  generations.accept(recordOf(1))
  t.same([generations.enter(), generations.frozen], [false, true])
  generations.accept(recordOf(2))
  t.same([generations.enter(), generations.frozen], [true, false])
})

t.test('a trainer loads the agreed checkpoint even if its own state has the same step', async t => {
  const resume = { ...recordOf(2).resume, hash: '', from: [], checkpoint: '7' }
  const tasks = new Generation({ ...recordOf(2), resume }, 'b').acquireState(replicaAt(7))
  t.same(tasks.next().value, { type: 'load', checkpoint: '7' })
})
