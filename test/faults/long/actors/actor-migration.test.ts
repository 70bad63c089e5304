// starts processes
// Upgrades a node of release 0.1.0 that has enough fenced actors for partitions, and kills it while it migrates them.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import pLimit from 'p-limit'
import t from 'tap'
import { Cluster, type ClusterNode, ended, until } from '../../../processes/cluster.ts'
import { machineOfRelease, releasesUnavailable } from '../../../upgrade/released-nodes.ts'

t.setTimeout(300_000)

const ACTORS = 1000
const COUNTER = `
import { actor } from 'gradmesh'
const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: { add: ({ state }, by) => (state.n += by), epoch: ({ epoch }) => epoch }
})`

const keys = Array.from({ length: ACTORS }, (_, i) => i)
const callAll = ({ client }: ClusterNode, method: string, argument: (i: number) => number) =>
  pLimit(16).map(keys, i => client.actors.call(`counter/k${i}`, method, argument(i), { deadline: 60_000 }))
const migratedBy = (node: ClusterNode) =>
  [...node.output().matchAll(/migrated (\d+) of the fenced actors/g)].reduce((sum, [, count]) => sum + Number(count), 0)

t.test('the actors of release 0.1.0 survive a kill in mid-migration', { skip: releasesUnavailable }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = machineOfRelease(cluster, '0.1.0')
  const { env, launcher } = machine
  const old = await cluster.join('node', [], machine)
  writeFileSync(join(cluster.folder, 'counter.ts'), COUNTER)
  const deploy = cluster.command(['deploy', join(cluster.folder, 'counter.ts'), '--node', join(cluster.folder, 'node')], env, [], launcher)
  await ended(deploy.child)
  t.equal(deploy.child.exitCode, 0, deploy.output())
  t.same(await callAll(old, 'add', i => i), keys)
  await old.kill()

  const interrupted = await cluster.join('node')
  await until('the migration to begin', () => migratedBy(interrupted) >= 50)
  await interrupted.kill()
  t.ok(migratedBy(interrupted) < ACTORS - 100, `killed after ${migratedBy(interrupted)} actors`)

  const node = await cluster.join('node')
  await until('the migration to continue without calls', () => migratedBy(node) > 0)
  t.same(
    await callAll(node, 'add', () => 1),
    keys.map(i => i + 1)
  )
  t.ok(
    (await callAll(node, 'epoch', () => 0)).every(epoch => Number(epoch) > 2 ** 28),
    'all actors are in partitions'
  )
})
