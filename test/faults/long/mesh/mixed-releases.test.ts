// starts processes
// Runs nodes of different releases in one mesh, as during a rolling upgrade.
import { execFile } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { Cluster, type ClusterNode, ended, type Machine, spec, trainersOf, until, Watch } from '../../../processes/cluster.ts'
import { machineOfRelease, machineWith, PREVIOUS_RELEASE, releasesUnavailable as skip } from '../../../upgrade/released-nodes.ts'
import { futureRelease } from '../../../upgrade/releases.ts'

const small = { model: 'mlp?hidden=4', data: 'digits?train=400&test=50' }
const REFUSAL = `release 0.8.0 is older than ${PREVIOUS_RELEASE}, which this mesh needs; upgrade the nodes that run it one release at a time`
const COUNTER = `
import { actor } from 'gradmesh'
const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: { add: ({ state }, by) => (state.n += by) }
})`

t.test('a job of a newer release runs on the nodes of that release, or is refused with the reason', async t => {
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
    message: new RegExp(`release ${version} cannot run this job, which needs the release of .*upgrade those nodes to 9\\.0\\.0`)
  })

  // The job id decides which node would coordinate the job, so several jobs cover the older node too.
  for (let i = 0; i < 3; i++) {
    const { job, warnings } = await future.client.submit({ ...spec({ ...small, epochs: 1 }), future: 1 })
    t.match(warnings.join(), /cannot run this job/)
    const watch = new Watch(future.client, job)
    await watch.event('the end of the job', event => event.type === 'state' && event.state === 'done')
    t.same(watch.generations(), [1])
    await t.rejects(current.client.job(job), { message: /needs job-rules:900, which this node's release .* does not support/ })
  }

  const { job } = await current.client.submit(spec({ ...small, trainers: 2, epochs: 100_000 }))
  await until('a job of the older release to train on all nodes', async () => trainersOf(await current.client.status(), job).length === 2)
})

t.test('a node of the previous release works with one of this release', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], machineOfRelease(cluster, PREVIOUS_RELEASE))
  const current = await cluster.join('current')
  await cluster.members(2)

  for (const strategy of ['allreduce', 'local-sgd', 'gossip']) {
    await t.test(`both train with ${strategy} in a job that the command of this release gives to the old node`, async t => {
      const flags = ['--model', small.model, '--data', small.data, '--strategy', strategy, '--trainers', '2', '--epochs', '2']
      const place = ['--name', strategy, '--node', join(cluster.folder, 'old'), '--out', join(cluster.folder, 'runs', strategy)]
      const { child, output } = cluster.command(['train', ...flags, ...place])
      await ended(child)
      t.equal(child.exitCode, 0, output())
      t.match(output(), 'started 2 trainers')
      for (const { client } of [old, current]) t.match(await client.job(strategy), { state: 'done', samples: 800 })
    })
  }

  await t.test('a job of the new node leaves the old one out, and says so', async t => {
    const { job, warnings } = await current.client.submit(spec(small))
    t.match(warnings.join(), /cannot run this job, which needs the release of the node that has submitted it/)
    const watch = new Watch(current.client, job)
    await watch.over
    t.same([watch.generations(), (await current.client.job(job)).state], [[1], 'done'])
  })

  await t.test('a client of either release joins through a node of the other', async t => {
    const releases = [join(cluster.folder, PREVIOUS_RELEASE), join(import.meta.dirname, '../../../..')]
    for (const [i, { client }] of [current, old].entries()) {
      const options = { client: true, stateDir: join(cluster.folder, `client-${i}`), invite: await client.invite({ ttl: 600_000 }) }
      const program = `const { join } = await import(${JSON.stringify(join(releases[i], 'index.ts'))})
        const mesh = await join(${JSON.stringify(options)})
        await mesh.close()`
      await t.resolves(promisify(execFile)(process.execPath, ['--input-type=module', '-e', program]))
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
  const older = machineOfRelease(cluster, '0.8.0')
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
