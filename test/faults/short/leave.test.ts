// starts processes
import { readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { BACKGROUND_BATCH_TIME_MS, Cluster, ended, spec, until, Watch } from '../../processes/cluster.ts'

const SAMPLES = 480
const data = `digits?train=${SAMPLES}&test=8`

t.test('when a node leaves, the job continues without a pause and the mesh forgets the node', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  await cluster.join('a')
  await cluster.join('b')
  await cluster.join('c')
  const [a, b, c] = cluster.nodes
  await cluster.members(3)
  // The job outlasts the test, so the command may be slow.
  const { job } = await a!.client.submit(spec({ data, epochs: 1000 }))
  const watch = new Watch(b!.client, job)
  await watch.event('steps', e => e.type === 'metrics' && e.step >= 10)
  const leave = cluster.command(['leave', '--node', `${cluster.folder}/c`])
  await Promise.all([ended(leave.child), ended(c!.process)])
  t.equal(leave.child.exitCode, 0, leave.output())
  t.equal(c!.process.exitCode, 0, c!.output().slice(-500))
  // The status is queried instead of read from events, because the leaving node may have hosted the coordinator and its last events.
  await until('the job to continue with two trainers', async () => (await a!.client.job(job)).members.length === 2)
  const left = watch.events.length
  const whole = await watch.event('a whole epoch without it', e => e.type === 'epoch' && watch.events.indexOf(e) >= left)
  await a!.client.stop(job)
  t.same(
    watch.events.filter(e => e.type === 'paused'),
    []
  )
  const epochs = whole.type === 'epoch' ? whole.epoch + 1 : 0
  const told = [...watch.epochs()].slice(0, epochs)
  t.same(
    told,
    Array.from({ length: epochs }, (_, epoch) => [epoch, { committed: SAMPLES, duplicated: 0 }])
  )
  const { members } = await a!.client.status()
  t.equal(members.find(m => m.peer === c!.peer)?.state ?? 'left', 'left')
})

t.test("a node that leaves a push-sum job hands over its trainer's weight", async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const a = await cluster.join('a')
  const b = await cluster.join('b')
  await cluster.members(2)
  const { job } = await a.client.submit(spec({ strategy: 'gosgd', data, epochs: 1000 }))
  const watch = new Watch(a.client, job)
  watch.over.catch(() => {})
  await until('both to train', async () => (await a.client.job(job)).members.length === 2 && watch.step() >= 10)
  const leave = cluster.command(['leave', '--node', `${cluster.folder}/b`])
  await Promise.all([ended(leave.child), ended(b.process)])
  t.equal(leave.child.exitCode, 0, leave.output())
  await until('the job to continue with one trainer', async () => (await a.client.job(job)).members.length === 1)
  await a.client.stop(job)
  const checkpoints = join(cluster.folder, 'a', 'jobs', job, 'checkpoints')
  const last = await until('its last checkpoint', async () => (await readdir(checkpoints).catch(() => [])).sort().at(-1))
  const { strategy } = JSON.parse(await readFile(join(checkpoints, last, 'manifest.json'), 'utf8'))
  t.ok(Math.abs(strategy.weight - 1) < 1e-9, `it has ${strategy.weight} of the weight`)
})

t.test('a revoked node exits with the reason, and cannot rejoin', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  await cluster.join('a')
  const b = await cluster.join('b')
  await cluster.members(2)
  const revoke = cluster.command(['revoke', b.peer, '--node', `${cluster.folder}/a`])
  await Promise.all([ended(revoke.child), ended(b.process)])
  t.equal(revoke.child.exitCode, 0, revoke.output())
  t.equal(b.process.exitCode, 2)
  t.match(b.output(), /this node was removed from the mesh by \S+/)
  await t.rejects(cluster.join('b'), /b ended with 2: .*removed from the mesh/s)
})

t.test('a single node saves its job before it stops, and resumes it after a restart', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const a = await cluster.join('a')
  const { job } = await a.client.submit(spec({ data, epochs: 1000, logEvery: 1 }))
  const watch = new Watch(a.client, job)
  watch.over.catch(() => {})
  await watch.event('steps', e => e.type === 'metrics' && e.step >= 10)
  const seen = watch.step()
  a.process.kill('SIGTERM')
  await ended(a.process)
  const saved = Number(/is saved at step (\d+) and resumes when this node is started again/.exec(a.output())?.[1])
  t.ok(saved >= seen, a.output().slice(-500))
  const again = await cluster.join('a')
  const resumed = new Watch(again.client, job)
  const second = await resumed.event('the second generation', e => e.type === 'generation' && e.generation > 1)
  const after = await resumed.event('a step of it', e => e.type === 'metrics' && resumed.events.indexOf(e) > resumed.events.indexOf(second))
  t.equal(after.type === 'metrics' && after.step, saved + 1)
  await until('its loss in the list of jobs', async () => (await again.client.jobs())[0]?.loss)
  await again.client.stop(job)
  const { step, samples } = await again.client.job(job)
  t.equal(samples, step * 8, 'what counts is what the checkpoint holds')
})

t.test('nodes that stop simultaneously save their job, and resume it after a restart', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  for (const name of ['a', 'b', 'c']) await cluster.join(name)
  await cluster.members(3)
  const { job } = await cluster.nodes[0]!.client.submit(spec({ data, epochs: 1000, logEvery: 1 }))
  const watch = new Watch(cluster.nodes[0]!.client, job)
  watch.over.catch(() => {})
  await watch.event('steps', e => e.type === 'metrics' && e.step >= 10)
  const seen = watch.step()
  const ending = [...cluster.nodes]
  for (const { process } of ending) process.kill('SIGINT')
  await Promise.all(ending.map(node => ended(node.process)))
  const saved = ending.map(node => ({ name: node.name, step: Number(/is saved at step (\d+)/.exec(node.output())?.[1] ?? -1) }))
  saved.sort((a, b) => b.step - a.step)
  // One trainer may be a step ahead of the others.
  t.ok(saved[0]!.step >= seen - 1, `${JSON.stringify(saved)}, after step ${seen}`)
  // The node with the latest step starts first, because on a busy machine two may resume before the third is up.
  for (const { name } of saved) await cluster.join(name)
  const resumed = new Watch(cluster.nodes[0]!.client, job)
  const second = await resumed.event('the next generation', e => e.type === 'generation' && e.generation > 1)
  const after = await resumed.event('a step of it', e => e.type === 'metrics' && resumed.events.indexOf(e) > resumed.events.indexOf(second))
  t.equal(after.type === 'metrics' && after.step, saved[0]!.step + 1)
  await cluster.nodes[0]!.client.stop(job)
})
