// What `mesh jobs` and `mesh status` say about jobs.
import t, { type Test } from 'tap'
import { jobSpec } from '../../library/job-spec.ts'
import type { JobEvent, JobStatus, SpeedVerdict } from '../../node/service-types.ts'
import { TestWorld } from './world.ts'

/** Starts a node that has one job for each entry, with the ids `j0`, `j1` and so on. */
async function meshWith(t: Test, changes: object[]) {
  const world = new TestWorld({ columns: 140 })
  t.teardown(() => world.close())
  const node = await world.node('node')
  await node.submit(jobSpec({ model: 'lenet', data: 'digits' }, '/'))
  const status = await node.status()
  const jobs = changes.map((change, i): JobStatus => ({ ...status.jobs[0]!, job: `j${i}`, ...change }))
  node.jobs = async () => jobs
  node.status = async () => ({ ...status, jobs, trainers: [] })
  const print = async (...args: string[]): Promise<string> => {
    world.stdout.text = ''
    t.equal(await world.mesh(...args), 0, world.stderr.text)
    return world.stdout.text
  }
  return { world, node, print, listed: async (...args: string[]) => (await print(...args)).match(/^j\d+/gm) ?? [] }
}

const script = (...scriptArgs: string[]) => ({ model: 'train.py', scriptArgs, trainers: 1, epochs: 1 })

t.test('jobs are selected by words, state and owner, and then the latest are kept', async t => {
  const { world, print, listed } = await meshWith(t, [
    { state: 'done', owner: 'ann', spec: { ...script('--lr', '0.1'), name: 'First' } },
    { state: 'failed', owner: 'bob', spec: script('--lr', '0.2') },
    { state: 'running', owner: 'ann' },
    { state: 'waiting', owner: 'bob' }
  ])
  t.same(await listed('jobs', 'train.py'), ['j0', 'j1'])
  t.same(await listed('jobs', 'first', '0.1'), ['j0'])
  t.same(await listed('jobs', '--state', 'active'), ['j2', 'j3'])
  t.same(await listed('jobs', '--state', 'failed,waiting', '--state', 'done'), ['j0', 'j1', 'j3'])
  t.same(await listed('jobs', '--state', 'ended', '--last', '1'), ['j1'])
  t.same(await listed('jobs', '--owner', 'ann', '--last', '9'), ['j0', 'j2'])
  t.match(await print('jobs', 'nothing'), 'no job matches')
  await print('jobs', '--json', '--owner', 'bob', 'lenet')
  t.same(
    world.stdout.records.map(({ job }) => job),
    ['j3']
  )
  t.equal(await world.mesh('jobs', '--state', 'finished'), 2)
  t.match(world.stderr.lines, [/--state takes waiting, .*, ended, but not 'finished'$/])
})

t.test("a script's score is listed, and a job of mesh python says what it has divided", async t => {
  const python = { kind: 'spread', spec: { script: 'train.py', trainers: 'all' } }
  const { print } = await meshWith(t, [
    { spec: script(), score: { name: 'f1', value: 0.625, higherIsBetter: true, step: 3 } },
    { ...python, division: { devices: ['gpu:0 of b'], calls: 1200, dividedCalls: 1190, share: 0.86, gain: 1.7 } },
    { ...python, division: { devices: [], calls: 1200, dividedCalls: 0 } }
  ])
  const text = await print('jobs')
  t.match(text, /SCORE[\s\S]*j0 .* f1 0\.6250 /)
  t.match(text, "\n  divided 1,190 of 1,200 calls, 86 % of a step's work, 1.70 times the speed of one device\n")
  t.match(text, /\n {2}devices: the script's own, gpu:0 of b\nj2 .*\n(.*\n)? {2}divided 0 of 1,200 calls\n$/)
})

t.test('status begins with the running jobs and their latest verdicts, and has only the last five that have ended', async t => {
  const ended = [7, 1, 2, 3, 4, 5, 6].map(finished => ({ state: 'done', finished }))
  const { node, print, listed } = await meshWith(t, [...ended, { state: 'waiting', members: [] }, {}])
  const verdict: SpeedVerdict = { isFinal: false, trainers: 2, machines: 2, fastest: 'a', samplesPerSecond: 1, speedup: 1, remedies: [] }
  node.follow = async function* () {
    for (const message of ['an early verdict', 'the latest verdict'])
      yield { type: 'log', level: 'info', node: 'a', message, verdict } satisfies JobEvent
  }
  t.same(await listed('status'), ['j8', 'j7', 'j3', 'j4', 'j5', 'j6', 'j0'])
  const text = await print('status')
  t.match(text, /^JOB .*\nj8 .*\n {2}machines: alpha \(10\.0\.0\.1\)\n {2}speed: the latest verdict\nj7 /)
  t.match(text, /\n2 jobs ended earlier; list all with: npx mesh jobs\n$/)
})
