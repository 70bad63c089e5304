// starts processes
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { networkUnavailable } from '../../../hosts/index.ts'
import { jsonLines, until, Watch } from '../../../processes/cluster.ts'
import { Hosts, jobReaches, longJob, trainsOn } from '../../departures.ts'

const skip = networkUnavailable()

t.test('the command in the paused message continues a job that lost one of two nodes, which may return', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const a = await hosts.start('a')
  const b = await hosts.start('b')
  await hosts.cluster.members(2)
  const { job } = await a.client.submit(longJob({ slice: 4000 }))
  await trainsOn([a, b], job)
  t.match(await hosts.mesh(b, 'recover', job, '--force'), { code: 2, output: /needs no recovery/ })

  await a.kill()
  const paused = await jobReaches(b, job, 'the pause', status => status.message?.includes('did not answer') === true)
  t.match(paused, { state: 'paused', message: /but a \(10\.77\.0\.1\) did not answer; start or reconnect that node/ })
  const command = /run: mesh (.*)$/.exec(paused.message!)![1]!.split(' ')
  t.match(await hosts.mesh(b, 'recover', job), { code: 2, output: /no quorum without a \(10\.77\.0\.1\).*--force/ })
  const { code, output } = await hosts.mesh(b, ...command, '--json')
  t.equal(code, 0, output)
  t.match(jsonLines(output)[0], { type: 'job-recovered', job, generation: Number, epoch: Number, missing: [a.peer] })
  const alone = await trainsOn([b], job)
  t.ok(alone.step > paused.step, 'it continues from the surviving trainer')
  await jobReaches(b, job, "the job's actor to record device time", status => status.deviceSeconds > alone.deviceSeconds)
  const next = await b.client.submit(longJob({ after: [{ job, exit: 'any' }] }))
  t.same(next.warnings, [], 'a new job finds a quorum too')

  const back = await hosts.start('a')
  const together = await trainsOn([back, b], job)
  t.ok(together.step > alone.step, 'the returning node joins the recovered run')
  t.notMatch(back.output() + b.output(), /decided twice/)
})

t.test('a job whose only voter is lost continues from the checkpoint on another node', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const a = await hosts.start('a')
  const { job } = await a.client.submit(longJob({ trainers: 1, checkpointEvery: 10 }))
  await trainsOn([a], job)
  const b = await hosts.start('b')
  await jobReaches(b, job, 'the job to be known', status => status.step > 20)
  await until('a copy of a checkpoint', async () => {
    const names = await readdir(join(hosts.cluster.folder, 'b', 'jobs', job, 'checkpoints'), { recursive: true }).catch(() => [])
    return names.filter(name => name.endsWith('manifest.json')).length >= 2
  })
  await a.kill()
  await jobReaches(b, job, 'the pause', status => status.state === 'paused')
  t.match(await b.client.recoverJob(job, { force: true }), { job, generation: Number, missing: [{ peer: a.peer, host: 'a (10.77.0.1)' }] })
  const { step } = await trainsOn([b], job)
  const { events } = new Watch(b.client, job)
  t.ok((await until('a step', () => events.find(e => e.type === 'metrics'))).step > 10, 'it does not start from scratch')
  const back = await hosts.start('a')
  await jobReaches(back, job, 'the returning node to follow the recovered run', status => status.step > step)
  t.notMatch(back.output() + b.output(), /decided twice/)
})
