import t from 'tap'
import { JobVoters } from '../../../jobs/agent/voters.ts'
import { composeVoterChange, hasStarted, hasTrainers, needsNewVoters, type VoterChange } from '../../../jobs/coordinator/voter-change.ts'
import { type GroupRecord, groupRecord, type VoterReport } from '../../../jobs/records.ts'
import { jobOf, localJob, memberOn, tableOf } from '../../training/job/jobs.ts'

const running: GroupRecord = {
  job: 'j1',
  generation: 4,
  members: [memberOn('a'), memberOn('b')],
  voters: ['a', 'b'],
  algorithm: 'allreduce',
  founders: 5,
  resume: { step: 40, epoch: 0, position: 0, hash: 'h', from: ['t-a', 't-b'] },
  forced: false,
  reason: ''
}

function atStep(node: string, step: number): [string, VoterReport] {
  return [
    node,
    { trainers: [{ trainer: `t-${node}`, generation: 4, initialised: true, hash: 'x', progress: { step, epoch: 0, position: 0 } }] }
  ]
}

/** Composes a record and passes it through the codec, which refuses what other nodes could not read. */
function change(overrides: Partial<VoterChange>): GroupRecord {
  const defaults = { job: jobOf(), latest: running, staying: ['b'], reports: new Map(), forced: false, reason: '' }
  return groupRecord.decode(
    groupRecord.encode(composeVoterChange({ ...defaults, start: { step: 0, epoch: 0, position: 0 }, ...overrides }))
  )
}

t.test('the trainers that stay continue from their own step, and the stopping node no longer votes', async t => {
  const group = change({ reports: new Map([atStep('a', 90), atStep('b', 90)]) })
  t.same([group.generation, group.members, group.voters], [5, [memberOn('b')], ['b']])
  t.match(group.resume, { step: 90, from: ['t-b'] })
})

t.test('a trainer that may hold the state is not dropped because its node did not answer', async t => {
  t.throws(() => change({ reports: new Map([atStep('a', 90)]) }), { name: 'UnreachableError' })
})

t.test('a job without trainers gets new voters and keeps its history', async t => {
  const group = change({ staying: ['b', 'c'], reports: new Map([['b', { trainers: [] }]]) })
  t.same([hasStarted(group), hasTrainers(group), group.voters, group.founders, group.resume.step], [true, false, ['b', 'c'], 5, 40])
  t.same(change({ latest: group, staying: ['b'] }).voters, ['b'], 'and can do so again')
})

t.test('a queued job gets new voters without counting as started', async t => {
  const first = change({ latest: undefined })
  const second = change({ latest: first, staying: ['c'] })
  t.same([hasStarted(first), hasStarted(second), second.generation, second.voters], [false, false, 2, ['c']])
})

t.test('voters are replaced only if the job then tolerates more failures', async t => {
  const needs = (voters: string, staying: string): boolean => needsNewVoters([...voters], [...staying])
  t.same([needs('abc', 'abd'), needs('ab', 'abc'), needs('a', 'abc')], [true, true, true])
  t.same([needs('abc', 'abcd'), needs('abc', 'ab'), needs('a', 'ab')], [false, false, false])
})

t.test('generations are learned from live nodes when their voters are gone', async t => {
  const job = localJob(jobOf(), t.testdir())
  const learn = async (key: string, asked: string[]) => {
    const generation = Number(key.split('/').at(-1))
    return asked.includes('z') && generation <= 3 ? { value: groupRecord.encode({ ...running, generation }), forced: false } : undefined
  }
  const node = { mesh: { agreement: { learn } }, jobs: tableOf(job) } as unknown as ConstructorParameters<typeof JobVoters>[0]
  await new JobVoters(node).catchUp(job, ['y', 'z'], {})
  t.equal(job.group?.generation, 3)
})
