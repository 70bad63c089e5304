// starts processes
// Runs nodes of different releases in one mesh, as during a rolling upgrade.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, type ClusterNode, ended, type Machine, spec, trainersOf, until, Watch } from '../../../processes/cluster.ts'
import { machineOfRelease, machineWith, releasesUnavailable as skip } from '../../../upgrade/released-nodes.ts'
import { futureRelease } from '../../../upgrade/releases.ts'

const small = { model: 'mlp?hidden=4', data: 'digits?train=400&test=50' }
const REFUSAL = 'release 0.7.0 cannot be in one mesh with release 0.9.0; upgrade the nodes that run 0.7.0 through 0.8.0'
const COUNTER = `
import { actor } from 'gradmesh'
const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: { add: ({ state }, by) => (state.n += by) }
})`

t.test('a job with a new field runs on the nodes that know the field, or is refused with the reason', async t => {
  const cluster = await Cluster.create(t)
  const current = await cluster.join('current')
  const future = await cluster.join('future', [], machineWith(futureRelease(join(cluster.folder, '9.0.0'))))
  await cluster.members(2)
  const { members, version } = await current.client.status()
  t.same(members.map(member => member.release).sort(), [version, '9.0.0'])
  t.same(
    members.map(member => member.python),
    [false, false]
  )

  await t.rejects(future.client.submit({ ...spec({ ...small, trainers: 2 }), future: 1 }), {
    exitCode: 2,
    message: new RegExp(`release ${version} cannot run this job, which needs field:future.*upgrade those nodes to 9\\.0\\.0`)
  })

  // The job id decides which node would coordinate the job, so several jobs cover the older node too.
  for (let i = 0; i < 3; i++) {
    const { job, warnings } = await future.client.submit({ ...spec({ ...small, epochs: 1 }), future: 1 })
    t.match(warnings.join(), /cannot run this job/)
    const watch = new Watch(future.client, job)
    await watch.event('the end of the job', event => event.type === 'state' && event.state === 'done')
    t.same(watch.generations(), [1])
    await t.rejects(current.client.job(job), { message: /needs field:future, which this node's release .* does not support/ })
  }

  const { job } = await future.client.submit(spec({ ...small, trainers: 2, epochs: 100_000 }))
  await until('a job without the field to train on all nodes', async () => trainersOf(await current.client.status(), job).length === 2)
})

t.test('a node of the previous release works with one of this release', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], machineOfRelease(cluster, '0.8.0'))
  const current = await cluster.join('current')
  await cluster.members(2)
  const { members, version } = await old.client.status()
  t.same([version, members.map(member => member.release).sort()], ['0.8.0', ['0.8.0', (await current.client.status()).version]])

  for (const strategy of ['allreduce', 'local-sgd', 'gossip']) {
    for (const { client, name } of [old, current]) {
      await t.test(`both train with ${strategy} in a job that the ${name} node submits`, async t => {
        const { job } = await client.submit(spec({ ...small, strategy, trainers: 2 }))
        const watch = new Watch(current.client, job)
        await watch.event('the end of the job', event => event.type === 'state' && ['done', 'failed'].includes(event.state))
        await watch.over
        t.match(await client.job(job), { state: 'done', samples: 800 })
        t.equal(watch.generations()[0], 2)
        t.notMatch(JSON.stringify(watch.events), /cannot count samples/)
      })
    }
  }

  await t.test('both take a job from the command of this release', async t => {
    for (const [name, strategy] of Object.entries({ old: 'allreduce', current: 'gossip' })) {
      const flags = ['--model', small.model, '--data', small.data, '--strategy', strategy, '--trainers', '2', '--epochs', '2']
      const place = ['--name', name, '--node', join(cluster.folder, name), '--out', join(cluster.folder, 'runs', name)]
      const { child, output } = cluster.command(['train', ...flags, ...place])
      await ended(child)
      t.equal(child.exitCode, 0, output())
      for (const { client } of [old, current]) t.match(await client.job(name), { state: 'done', samples: 800 })
    }
  })

  await t.test('both call and host actors, which keep their state when the old node is upgraded', async t => {
    writeFileSync(join(cluster.folder, 'counter.ts'), COUNTER)
    const deploy = cluster.command(['deploy', join(cluster.folder, 'counter.ts'), '--node', join(cluster.folder, 'current')])
    await ended(deploy.child)
    t.equal(deploy.child.exitCode, 0, deploy.output())
    const keys = Array.from({ length: 24 }, (_, i) => `counter/k${i}`)
    const addOne = async ({ client }: ClusterNode) =>
      new Set(await Promise.all(keys.map(key => client.actors.call(key, 'add', 1, { deadline: 60_000 }))))
    t.same([await addOne(current), await addOne(old)], [new Set([1]), new Set([2])])
    const hosts = (await current.client.actors.actors()).filter(({ address }) => keys.includes(address)).map(({ node }) => node)
    t.equal(new Set(hosts).size, 2, 'each node hosts some of them')
    await old.kill()
    const upgraded = await cluster.join('old')
    t.same(await addOne(upgraded), new Set([3]))
  })
})

t.test('a node of an older release is refused in both directions, and both operators are told', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const older = machineOfRelease(cluster, '0.7.0')
  async function failToJoin(name: string, { client }: ClusterNode, machine?: Machine): Promise<void> {
    const flags = ['--state-dir', join(cluster.folder, name), '--listen', '/ip4/127.0.0.1/tcp/0', '--cpus', '1']
    const invite = await client.invite({ ttl: 600_000 })
    const { child, output } = cluster.command(['join', ...flags, '--invite', invite], machine?.env, [], machine?.launcher)
    await until(`${name} to be refused`, () => child.exitCode !== null && output().includes(REFUSAL))
    t.equal(child.exitCode, 2, output())
  }
  const old = await cluster.join('old', [], older)
  await failToJoin('new-joiner', old)
  await until('the old member to log the reason', () => old.output().includes(REFUSAL))

  // A member that skips a release keeps its state folder, but cannot rejoin the others.
  const skipping = await cluster.join('skipping', [], older)
  await cluster.members(2)
  await skipping.kill()
  const current = await cluster.join('skipping')
  await until('the upgraded node to report the problem', async () => (await current.client.status()).problems?.join().includes(REFUSAL))
  await until('the upgraded node to log the reason', () => current.output().includes(REFUSAL))
  t.equal((await current.client.status()).members.filter(member => member.state === 'alive').length, 1)
  await old.kill()
  await failToJoin('old-joiner', current, older)
})
