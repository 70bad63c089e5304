// People share real nodes with scripts: turns, priorities, time limits, names, drains and usage.
import { join } from 'node:path'
import t from 'tap'
import { prometheusMetrics } from '../../../../web/prometheus.ts'
import { Cluster, ended, jsonLines, spec, until } from '../../../processes/cluster.ts'
import { Lab, LabJob, skip } from '../../lab.ts'

t.setTimeout(1_800_000)
const lab = new Lab(await Cluster.create(t))
const START = /start (\d+) at step (\d+)/
const startsOf = (job: { logged(pattern: RegExp): RegExpExecArray[] }) => job.logged(START).map(([, restarts]) => Number(restarts))

t.test('a script that has saved nothing keeps its device against an equal job, and a name means its own job to each', { skip }, async t => {
  await lab.join('a')
  const gate = lab.gate('first')
  const first = await lab.run('alice', ['--name', 'exp', '--slice', '1s'], gate.args)
  await first.logs(START)
  const second = await lab.run('bob', ['--name', 'exp', '--slice', '1s'], [])
  await first.reaches('to use ten time slices', ({ deviceSeconds }) => deviceSeconds >= 10)
  t.match(await second.status(), { state: 'waiting', message: /a job that would lose work keeps its devices until it saves or ends$/ })

  const named = (owner: string, name: string) => lab.client.onBehalfOf({ name: owner, role: 'submit' }).job(name)
  t.same([(await named('alice', 'exp')).job, (await named('bob', 'exp')).job], [first.id, second.id])
  t.equal((await named('carol', 'bob/exp')).job, second.id)
  await t.rejects(named('carol', 'exp'), {
    message: `2 jobs match exp; give the job's id or OWNER/NAME: ${first.id} of alice, ${second.id} of bob`
  })
  const third = await lab.run('bob', ['--after', 'exp'], [])
  t.same((await third.status()).spec.after, [{ job: second.id, exit: 'done' }])

  gate.open()
  for (const job of [first, second, third]) t.match([await job.ended(), startsOf(job)], [{ state: 'done', preempted: 0 }, { length: 1 }])
})

t.test('a higher priority takes the device after a signal, and the log says what was lost', { skip }, async t => {
  for (const saves of [false, true]) {
    const gate = lab.gate(`low-${saves}`)
    const low = await lab.run('alice', [], [...gate.args, ...(saves ? ['--save-on-signal'] : [])])
    await low.reaches('to work for a while', ({ deviceSeconds }) => deviceSeconds >= 4)
    const urgent = await lab.run('bob', ['--priority', '6'], [])
    t.match(await urgent.ended(), { state: 'done' })
    await until('the script to start again', () => startsOf(low).length === 2)
    gate.open()
    t.match(await low.ended(), { state: 'done', preempted: 1 })
    t.same(startsOf(low), [0, 1], 'TORCHELASTIC_RESTART_COUNT counts the preemption')
    const lost = low.logged(/its last (\d+) s of work is not saved/).map(([, seconds]) => Number(seconds))
    const resumedAt = Number(low.logged(START)[1]![2])
    t.same([lost.length, lost[0]! >= 3, resumedAt > 0, low.hasRightSum()], [1, !saves, saves, true], `it has lost ${lost} s`)
  }
})

t.test('a training job and a script that saves take turns, and each continues where it was', { skip }, async t => {
  const gate = lab.gate('turns')
  const script = await lab.run('alice', ['--slice', '1s'], [...gate.args, '--save-every', '20'])
  await script.logs(START)
  const bob = lab.client.onBehalfOf({ name: 'bob', role: 'admin' })
  const training = new LabJob(lab, (await bob.submit(spec({ trainers: 1, epochs: 10_000, slice: 1000 }))).job)
  // A turn is as long as 20 starts, which take a while on a busy machine.
  for (const job of [script, training]) await job.reaches('to end its turn', ({ preempted }) => preempted > 0, 600_000)
  const [, savedAt] = await training.logs(/the job is saved at step (\d+), so no work is lost/)
  await until('the script to start again', () => startsOf(script).length === 2)
  gate.open()
  t.match(
    [await script.ended(), script.hasRightSum(), Number(script.logged(START)[1]![2]) > 0],
    [{ state: 'done', preempted: 1 }, true, true]
  )
  await training.reaches('to continue', ({ state, step }) => state === 'running' && step > Number(savedAt))
  await bob.stop(training.id)
})

t.test('a job stops at its time limit, and keeps what it has saved', { skip }, async t => {
  const job = await lab.run('carol', ['--time-limit', '6s'], ['--steps', '100000', '--save-on-signal'])
  const status = await job.ended()
  t.match(status, { state: 'stopped', message: 'stopped because it reached its time limit of 6 s', checkpoint: /^\d+$/ })
  t.equal(status.stoppedBy, undefined)
})

t.test('a drain moves a script when it has saved, waits for one that has not, and outlasts a restart', { skip }, async t => {
  const gate = lab.gate('drained')
  const b = await lab.join('b', ['--cpus', '2'])
  await lab.cluster.members(2)
  const stays = await lab.run('alice', ['--where', 'at=b'], gate.args)
  const onA = await lab.run('alice', ['--where', 'at=a'], lab.gate('on-a').args)
  await Promise.all([stays.logs(START), onA.logs(START)])
  const moves = await lab.run('bob', [], [...gate.args, '--save-every', '20', '--save-on-signal'])
  t.match(moves.submission, /losing one pauses this job.*third such node.*--on-split continue.*mesh recover \w+ --force/)
  await moves.logs(/saved 1 file/)
  lab.gate('on-a').open()
  await onA.ended()

  const drain = lab.start('root', 'drain', b.peer)
  await until('the script to move', () => startsOf(moves).length === 2)
  t.ok(Number(moves.logged(START)[1]![2]) > 0, 'it resumes')
  await until('the reason', () => drain.output().includes(`job ${stays.id} of alice would lose work, so it stays until it saves or ends`))
  const late = await lab.run('carol', ['--where', 'at=b'], [])
  await late.reaches('to name the drain', ({ message = '' }) => /this mesh has 0 that could run it; .+ is drained$/.test(message))
  t.match((await lab.mesh('root', 'status')).output, /\/b \(127\.0\.0\.1\) +draining /)
  t.same([drain.child.exitCode, startsOf(stays)], [null, [0]])

  t.match(await lab.mesh('root', 'drain', b.peer, '--deadline', '0s'), { code: 0, output: /may stop now\n$/ })
  await ended(drain.child)
  t.match([drain.child.exitCode, (await b.client.status()).trainers.length], [0, 0])
  await stays.logs(/of work is not saved/)

  b.process.kill('SIGTERM')
  await ended(b.process)
  const next = lab.start('root', 'drain', lab.cluster.nodes[0]!.peer)
  await until('the next drain to wait for b', () => /waiting: \S+\/b .*is not running/.test(next.output()))
  t.match(await lab.mesh('root', 'drain', lab.cluster.nodes[0]!.peer, '--undo'), { code: 0, output: /runs jobs again/ })
  await ended(next.child)
  t.match([next.child.exitCode, next.output()], [1, /the drain has been undone/])

  const again = await lab.join('b', ['--cpus', '2'])
  await lab.cluster.members(2)
  t.ok((await again.client.status()).members.find(member => member.self)?.drain)
  t.match(await late.status(), { state: 'waiting' })
  await lab.mesh('root', 'drain', b.peer, '--undo')
  gate.open()
  for (const job of [stays, moves, late]) t.match([await job.ended(), job.hasRightSum()], [{ state: 'done' }, true])
  t.match(await lab.mesh('root', 'drain', 'nowhere'), { code: 2, output: /no member of this mesh is called 'nowhere'/ })
})

t.test('device time by person outlives the deletion of jobs and a restore, and a second restore adds nothing', { skip }, async t => {
  const jobs = await lab.client.jobs()
  const usage = async (of: Lab) => jsonLines((await of.mesh('root', 'usage', '--json')).output)
  const before = await usage(lab)
  t.same(before.map(person => person.owner).sort(), ['alice', 'bob', 'carol'])
  for (const { owner, jobs: count, deviceSeconds } of before) {
    const own = jobs.filter(job => job.owner === owner)
    t.equal(count, own.length)
    // Each job's seconds are rounded.
    t.ok(Math.abs(deviceSeconds - own.reduce((sum, job) => sum + job.deviceSeconds, 0)) <= (count + 1) / 2, `${owner}: ${deviceSeconds} s`)
    t.match(
      (await prometheusMetrics(await lab.client.status())).text,
      `gradmesh_owner_device_seconds_total{owner="${owner}"} ${deviceSeconds}\n`
    )
  }
  await lab.client.removeJob(jobs[0]!.job)
  t.same(await usage(lab), before)

  const file = join(lab.cluster.folder, 'mesh.backup')
  t.match(await lab.mesh('root', 'backup', file), { code: 0 })
  const other = new Lab(await Cluster.create(t))
  const node = await other.join('a')
  for (const _ of [1, 2]) {
    t.match(await other.mesh('root', 'restore', file), { code: 0 })
    t.same(await usage(other), before)
  }
  await node.kill()
  await other.join('a')
  t.same(await usage(other), before)
  const seconds = (list: typeof jobs) => list.map(job => job.deviceSeconds)
  t.same(seconds(await other.client.jobs()), seconds(jobs.slice(1)))
})
