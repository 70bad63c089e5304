import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { coordinatorStep, createCoordinator } from '../../../jobs/coordinator/core.ts'
import { composeGroup } from '../../../jobs/coordinator/group.ts'
import { partsFor } from '../../../jobs/coordinator/replica-slots.ts'
import { lostStepsMessage } from '../../../jobs/coordinator/replica-state.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState, Slot } from '../../../jobs/coordinator/state.ts'
import { FRESH_START, type GroupMember, type GroupRecord, groupRecord, type VoterReport } from '../../../jobs/records.ts'
import { jobOf } from '../../training/job/jobs.ts'

const SHARD = { parts: 2, oneNode: true }
const PIPELINE = { parts: 2, oneNode: false }
const at = (step: number) => ({ ...FRESH_START, step })

/** The trainer `a1` is on node `a` and holds part 1. A further letter tells a replacement from its predecessor. */
function member(trainer: string): GroupMember {
  const [node, part] = [trainer[0]!, Number(trainer[1])]
  return { trainer, node, slot: `${node}/cpu:${part}`, endpoints: [], part }
}

function state(trainer: string, origin?: number, step = 0, isPrepared = false): VoterReport['trainers'][number] {
  const prepared = isPrepared ? { origin: origin!, progress: at(step + 1) } : undefined
  return { trainer, generation: origin ?? 0, initialised: origin !== undefined, hash: '', progress: at(step), origin, prepared }
}

/** Composes a generation, and passes it through its stored form. */
function compose(members: string[], trainers: VoterReport['trainers'], more: Partial<Parameters<typeof composeGroup>[0]> = {}) {
  const init = { job: jobOf(), alive: [], forced: false, reason: '', start: FRESH_START, replica: PIPELINE, reports: [{ trainers }] }
  const generation = (more.before?.generation ?? 0) + 1
  return groupRecord.decode(groupRecord.encode(composeGroup({ ...init, generation, members: members.map(member), ...more })))
}

const layoutOf = ({ members }: GroupRecord) => members.map(({ trainer, replica }) => `${trainer}:${replica ?? '-'}`).join(' ')
const first = compose(['a0', 'a1', 'b0', 'b1'], [])
const saved = { ...at(5), checkpoint: '00000005-0001' }

t.test('a generation has whole replicas, and counts them as its world size', async t => {
  t.same([layoutOf(first), first.founders], ['a0:0 a1:0 b0:1 b1:1', 2])
  const states = ['a0', 'b0', 'b1'].map(trainer => state(trainer, 1, 7))
  t.equal(layoutOf(compose(['a0', 'b0', 'b1'], states, { before: first })), 'b0:0 b1:0', 'the intact replica stays together')
  t.equal(layoutOf(compose(['a0', 'b1', 'c0', 'c1'], [], { replica: SHARD })), 'c0:0 c1:0', 'shards do not span nodes')
})

t.test('a prepared step counts if every part has it', async t => {
  const resume = (...states: VoterReport['trainers']) => compose(['a0', 'b1'], states, { before: first }).resume
  t.match(resume(state('a0', 1, 8), state('b1', 1, 7, true)), { step: 8, origin: 1, from: ['a0', 'b1'] })
  t.match(resume(state('a0', 1, 7, true), state('b1', 1, 7)), { step: 7, from: ['a0', 'b1'] })
})

t.test('the local steps of an open round are not reported as lost', async t => {
  const { resume } = compose(['b0', 'b1'], [state('b0', 1, 8), state('b1', 1, 8)], { before: first, reached: 11 })
  t.same([resume.step, resume.lostSteps], [8, undefined])
})

t.test('a job returns to its checkpoint only if no trainer can have the missing part', async t => {
  const survivors = [state('a0', 1, 8), state('a1x')]
  const given = { before: first, start: saved }
  const { resume } = compose(['a0', 'a1x'], survivors, given)
  t.match(resume, { step: 5, checkpoint: saved.checkpoint, origin: 2, lostSteps: 3 })
  t.same(resume.from, [])
  t.match(lostStepsMessage(resume), /returns to its checkpoint at step 5 and loses 3 steps$/)
  t.equal(compose(['a0x', 'a1x'], [], { ...given, reached: 6 }).resume.lostSteps, 1, 'without survivors, heartbeats count')

  const [spare, held] = [[member('b1')], [...survivors, state('b1', 1, 8)]]
  t.throws(() => compose(['a0', 'a1x'], survivors, { ...given, spare }), /b1 may hold the job's state/)
  t.throws(() => compose(['a0', 'a1x'], held, { ...given, lost: spare }), /b1 hold the job's state but have sent no heartbeat/)
  const group = compose(['a0', 'a1x'], held, { ...given, spare })
  t.same([layoutOf(group), group.resume.step, group.resume.from], ['a0:0 a1x:0 b1:-', 8, ['a0', 'b1']])
})

t.test('parts at the same step of different histories are not combined', async t => {
  const second = compose(['a0', 'a1x'], [state('a0', 1, 8)], { before: first, start: saved })
  const { resume } = compose(['a0', 'b1'], [state('a0', 2, 8), state('b1', 1, 8)], { before: second, start: saved })
  t.match(resume, { step: 5, lostSteps: 3 })
})

/** A coordinator whose job has been given these slots, each as `NODE/DEVICE` or with its memory. */
function coordinator(replica: typeof SHARD, slots: (string | [string, number])[], group?: GroupRecord) {
  const env = { now: 0, random: createRng(1) }
  const s = createCoordinator(jobOf({ trainers: { min: replica.parts, max: slots.length } }), true, true, env)
  Object.assign(s, { replica, group })
  const step = (event: CoordinatorEvent) => coordinatorStep(s, event, env)
  const given = slots.map(slot => {
    const [name, memory] = typeof slot === 'string' ? [slot] : slot
    const [node, device] = name.split('/') as [string, string]
    return { node, device, memory, free: true }
  })
  const share = { slots: given, fit: given.map(({ node, device }) => `${node}/${device}`) }
  const beat = (trainer: string, at = 7) =>
    step({ type: 'heartbeat', member: member(trainer), generation: 1, origin: 1, progress: { ...FRESH_START, step: at }, ready: true })
  return { s, env, step, beat, view: () => step({ type: 'view', alive: ['a', 'b', 'c'], share }) }
}

const startsOf = (effects: CoordinatorEffect[]) => effects.flatMap(e => (e.type === 'start' ? `${e.slot}=${e.part}` : []))

t.test('larger devices get the earlier stages, and the holders of a part are on different nodes', async t => {
  const sized = coordinator(PIPELINE, [
    ['a/gpu:0', 8],
    ['b/gpu:0', 24]
  ])
  t.same(startsOf(sized.view()), ['a/gpu:0=1', 'b/gpu:0=0'])
  for (const layout of [SHARD, PIPELINE]) {
    const { view } = coordinator(layout, ['a/cpu:0', 'a/cpu:1', 'b/cpu:0', 'b/cpu:1'])
    t.same(startsOf(view()), ['a/cpu:0=0', 'a/cpu:1=1', 'b/cpu:0=0', 'b/cpu:1=1'])
  }
})

t.test('if only holders of the same part are left, one makes way for the missing part', async t => {
  const { s, env, step, beat, view } = coordinator(PIPELINE, ['a/cpu:0', 'b/cpu:0'], first)
  s.alive = ['a', 'b']
  s.requeueing = true
  for (const trainer of ['a0', 'b0']) beat(trainer)
  s.requeueing = false
  env.now += 1000
  t.match(view(), [{ type: 'dismiss', trainer: 'b0' }])
  t.same(startsOf(step({ type: 'tick' })), ['b/cpu:0=1'])
})

t.test('a job fails when the devices that can run it are too few for a replica', async t => {
  const { step, view } = coordinator(PIPELINE, ['a/cpu:0', 'b/cpu:0', 'c/cpu:0'])
  view()
  const refuse = (slot: string) => step({ type: 'refused', slot, reason: 'too small', ineligible: true })
  t.same(refuse('a/cpu:0'), [])
  t.same(refuse('b/cpu:0'), [{ type: 'fail', message: 'too small' }])
})

t.test('a node with two devices holds different stages, wherever its name sorts, and earlier stages get more memory', async t => {
  const partsOf = (slots: Slot[]) => {
    const state = { share: { slots }, trainers: new Map(), starting: new Map() } as unknown as CoordinatorState
    const chosen = partsFor(state, PIPELINE, slots)
    return slots.map(slot => chosen.get(slot))
  }
  for (const large of 'abc') {
    const slots = [{ node: large, device: 'cpu:1' }, ...[...'abc'].map(node => ({ node, device: 'cpu:0' }))]
    const parts = partsOf(slots)
    t.same(
      [parts.toSorted(), parts.filter((_, i) => slots[i]!.node === large).sort()],
      [
        [0, 0, 1, 1],
        [0, 1]
      ],
      large
    )
  }
  t.same(partsOf([1, 9, 1, 9].map((memory, i) => ({ node: `n${i}`, device: 'cuda:0', memory }))), [1, 0, 1, 0])
})
