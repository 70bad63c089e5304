// runs long

import * as fc from 'fast-check'
import t from 'tap'
import { createRng, MAX_TRAINERS, MalformedError, UnreachableError } from '../../../common/index.ts'
import { composeGroup, evaluatorOf, majority, oneLossPauses, votersOf } from '../../../jobs/coordinator/group.ts'
import { groupRecord, type VoterReport } from '../../../jobs/records.ts'
import { MAX_VALUE_BYTES } from '../../../mesh/agreement/index.ts'
import { jobRecord } from '../../../training/job/records.ts'
import { testSeed } from '../../seed.ts'
import { jobOf, memberOn } from '../../training/job/jobs.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const start = { step: 0, epoch: 0, position: 0 }

function report(trainer: string, step: number, hash = `h${step}`, initialised = true): VoterReport {
  return { trainers: [{ trainer, generation: 1, initialised, hash, progress: { step, epoch: 0, position: step * 8 } }] }
}

t.test('a majority counts every voter, so two voters tolerate no failure', async t => {
  t.same([1, 2, 3, 4, 5].map(majority), [1, 2, 2, 3, 3])
  t.same([1, 2, 3, 4].map(oneLossPauses), [true, true, false, false])
})

t.test('voters are the hosts of the trainers, topped up to three with other live members', async t => {
  t.same(votersOf('j', [{ node: 'b' }, { node: 'a' }, { node: 'a' }], ['a', 'b']), ['a', 'b'])
  const topped = votersOf('j', [{ node: 'a' }], ['a', 'b', 'c', 'd'])
  t.equal(topped.length, 3)
  t.ok(topped.includes('a'))
  t.equal(
    votersOf(
      'j',
      ['a', 'b', 'c', 'd'].map(node => ({ node })),
      []
    ).length,
    4,
    'every host votes'
  )
})

t.test('the starting checkpoint need not be known while a member holds the state', async t => {
  const init = { job: jobOf(), generation: 2, members: [memberOn('a')], alive: [], forced: false, reason: '' }
  const unknown = new UnreachableError('waits for node b')
  t.equal(composeGroup({ ...init, reports: [report('t-a', 7)], start: unknown }).resume.step, 7)
  t.throws(() => composeGroup({ ...init, reports: [report('t-a', 0, '', false)], start: unknown }), unknown)
})

t.test('the next generation resumes from the highest step a member applied, and names who holds it', async t => {
  await fc.assert(
    fc.property(fc.array(fc.integer({ min: 0, max: 50 }), { minLength: 1, maxLength: 6 }), steps => {
      const members = steps.map((_, i) => memberOn(`n${i}`))
      const group = composeGroup({
        job: jobOf(),
        generation: 2,
        members,
        alive: [],
        reports: steps.map((step, i) => report(`t-n${i}`, step)),
        forced: false,
        reason: '',
        start
      })
      const highest = Math.max(...steps)
      t.equal(group.resume.step, highest)
      t.same(
        group.resume.from,
        members
          .map(m => m.trainer)
          .filter((_, i) => steps[i] === highest)
          .sort()
      )
      t.same(groupRecord.decode(groupRecord.encode(group)), group)
    }),
    { seed }
  )
})

t.test('a resumed job keeps its initial world size', async t => {
  const members = ['a', 'b', 'c'].map(node => memberOn(node))
  const init = { job: jobOf(), generation: 1, members, alive: [], reports: [], forced: false, reason: '' }
  t.equal(composeGroup({ ...init, start }).founders, 3)
  const resumed = composeGroup({ ...init, start: { ...start, founders: 2 } })
  t.equal(resumed.founders, 2)
  t.same(resumed.resume, { ...start, hash: '', from: [] })
  t.equal(
    composeGroup({ ...init, generation: 2, members: members.slice(0, 1), before: resumed, reports: [report('t-a', 4)], start }).founders,
    2
  )
})

t.test('a state from a later generation wins, and the vote is retried if a holder of the state did not answer', async t => {
  const init = { job: jobOf(), generation: 3, members: [memberOn('a'), memberOn('b')], alive: [], forced: false, reason: '', start }
  const before = composeGroup({ ...init, generation: 2, reports: [] })
  const stale = report('t-a', 9)
  const current: VoterReport = { trainers: [{ ...report('t-b', 7).trainers[0]!, generation: 2 }] }
  t.same(composeGroup({ ...init, before, reports: [stale, current] }).resume, {
    step: 7,
    epoch: 0,
    position: 56,
    hash: 'h7',
    from: ['t-b']
  })
  t.throws(() => composeGroup({ ...init, before, reports: [stale] }), UnreachableError, 'b may be further')
  const nothing: VoterReport = { trainers: [{ ...current.trainers[0]!, initialised: false }] }
  t.equal(composeGroup({ ...init, before, reports: [stale, nothing] }).resume.step, 9, 'it is not')
})

t.test('of two replicas that have come apart, that of a newcomer never counts', async t => {
  const init = { job: jobOf(), members: [memberOn('a'), memberOn('b')], alive: [], forced: false, reason: '', start }
  for (const holder of ['t-a', 't-b']) {
    const before = composeGroup({ ...init, generation: 1, reports: [report(holder, 3)] })
    const reports = [report('t-a', 7, 'one'), report('t-b', 7, 'other')]
    t.same(composeGroup({ ...init, generation: 2, before, reports }).resume.from, [holder])
  }
})

t.test('a state is not a source if it has another hash, is outside the group, or is not initialized', async t => {
  const compose = (reports: VoterReport[]) =>
    composeGroup({
      job: jobOf(),
      generation: 2,
      members: [memberOn('a'), memberOn('b')],
      alive: [],
      reports,
      forced: false,
      reason: '',
      start
    })
  t.same(compose([report('t-a', 5), report('t-b', 5, 'other')]).resume.from, ['t-a'])
  t.equal(compose([report('t-a', 5), report('t-x', 9)]).resume.step, 5)
  t.same(compose([report('t-a', 0, '', false)]).resume, { ...start, hash: '', from: [] })
})

t.test('equal views give equal evaluators', async t => {
  t.equal(evaluatorOf('j', ['x', 'y', 'z']), evaluatorOf('j', ['z', 'x', 'y']))
  t.equal(evaluatorOf('j', []), undefined)
})

t.test('the group of the largest job can be decided', async t => {
  const rng = createRng('ids')
  const id = () => Array.from({ length: 52 }, () => rng.int(36).toString(36)).join('')
  const members = Array.from({ length: MAX_TRAINERS }, () => {
    const [trainer, node] = [id(), id()]
    const port = () => 30_000 + rng.int(30_000)
    const endpoints = Array.from({ length: 4 }, (_, i) => `/ip4/10.${i}.${rng.int(256)}.${rng.int(256)}/tcp/${port()}/p2p/${trainer}`)
    return { trainer, node, slot: `${node}/cpu:0`, endpoints }
  })
  const trainers = members.map(m => report(m.trainer, 5).trainers[0]!)
  const init = { job: jobOf(), generation: 2, members, alive: [], reports: [{ trainers }], forced: false, reason: '', start }
  const bytes = groupRecord.encode(composeGroup(init))
  t.ok(bytes.length < MAX_VALUE_BYTES, `${bytes.length}`)
  t.equal(groupRecord.decode(bytes).members.length, MAX_TRAINERS)
})

t.test('malformed records from a peer are rejected as a whole', async t => {
  const good = jobRecord.encode(jobOf())
  t.same(jobRecord.decode(good), jobOf())
  await fc.assert(
    fc.property(fc.uint8Array({ maxLength: 200 }), bytes => {
      t.throws(() => jobRecord.decode(bytes), MalformedError)
      t.throws(() => groupRecord.decode(bytes), MalformedError)
    }),
    { seed }
  )
  await fc.assert(
    fc.property(fc.nat(good.length - 1), fc.integer({ min: 1, max: 255 }), (i, x) => {
      const bytes = good.slice()
      bytes[i] = bytes[i]! ^ x
      try {
        jobRecord.decode(bytes)
      } catch (error) {
        if (!(error instanceof MalformedError)) throw error
      }
    }),
    { seed }
  )
})

t.test('no generation starts from a checkpoint while a trainer with a later state has yet to send a heartbeat', async t => {
  const init = { job: jobOf(), alive: [], forced: false, reason: '', start: { ...start, step: 4 } }
  const before = composeGroup({ ...init, generation: 1, members: [memberOn('b')], reports: [] })
  const next = { ...init, generation: 2, members: [memberOn('a')], before, lost: before.members }
  t.throws(() => composeGroup({ ...next, reports: [report('t-b', 9)] }), UnreachableError)
  t.equal(composeGroup({ ...next, reports: [report('t-b', 4)] }).resume.step, 4, 'the checkpoint has as much')
  t.equal(composeGroup({ ...next, lost: [], reports: [report('t-b', 9)] }).resume.step, 4, 'it was left out on purpose')
})

t.test('a trainer that was away is not a source, even if it has learned of the generation that it missed', async t => {
  const init = { job: jobOf(), alive: [], forced: false, reason: '', start: { ...start, step: 50 } }
  const before = composeGroup({ ...init, generation: 2, members: [memberOn('a')], reports: [] })
  const stale: VoterReport = { trainers: [{ ...report('t-c', 9).trainers[0]!, generation: 2 }] }
  const next = { ...init, generation: 3, before, reports: [stale] }
  t.match(composeGroup({ ...next, members: [memberOn('a', '2'), memberOn('c')] }).resume, { step: 50, from: [] })
  t.throws(() => composeGroup({ ...next, members: [memberOn('a'), memberOn('c')] }), UnreachableError)
})

t.test('the agreed state is recognized by its hash, whatever generation the trainers report', async t => {
  const init = { job: jobOf(), members: [memberOn('a'), memberOn('b')], alive: [], forced: false, reason: '', start }
  const before = composeGroup({ ...init, generation: 2, reports: [report('t-b', 7)] })
  const resume = (...reports: VoterReport[]) => composeGroup({ ...init, generation: 3, before, reports }).resume
  // A trainer of 0.2.0 reports the generation that it has heard of, even before it has copied that generation's state.
  const inSecond = (step: number, hash?: string) => ({ trainers: [{ ...report('t-a', step, hash).trainers[0]!, generation: 2 }] })
  t.match(resume(inSecond(0), report('t-b', 7)), { step: 7, from: ['t-b'] }, 'b was frozen before it learned of generation 2')
  t.match(resume(inSecond(7, 'discarded'), report('t-b', 7)), { hash: 'h7', from: ['t-b'] }, 'a has another state of the same step')
  t.match(resume(inSecond(8), report('t-b', 7)), { step: 8, from: ['t-a'] }, 'a has continued')
  t.match(resume(report('t-a', 9), report('t-b', 7)), { step: 7, from: ['t-b'] }, 'a is ahead with discarded steps')
})
