// Pins and removes jobs on real nodes, while one of them is down.
import { existsSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, type ClusterNode, ended, spec, until } from '../../../processes/cluster.ts'

const READER = `import { actor, Model } from 'gradmesh'
export const Reader = actor('reader', { calls: { read: async ({ at }, job) => (await at(Model, job).call('describe')).inputs.length } })`

t.test('results stay until they are fetched or removed, also across nodes that were down', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  let a = await cluster.join('a')
  let b = await cluster.join('b')
  await cluster.members(2)
  const mesh = async (node: string, ...args: string[]) => {
    const { child, output } = cluster.command([...args, '--node', join(cluster.folder, node)])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const ids: Record<string, string> = {}
  for (const name of ['unfetched', 'fetched', 'pinned', 'loaded', 'removed']) {
    const { job } = await a.client.submit(spec({ name, trainers: 1, epochs: 1, data: 'digits?train=16&test=8' }))
    await until(`${name} to end`, async () => (await a.client.job(job)).state === 'done' || undefined)
    ids[name] = job
  }
  const kept = async ({ client }: ClusterNode) =>
    Object.fromEntries((await client.retention()).jobs.map(job => [job.name, job.kept.join()]))
  const hasModel = (node: string, name: string) => existsSync(join(cluster.folder, node, 'jobs', ids[name]!, 'model.onnx'))

  writeFileSync(join(cluster.folder, 'reader.ts'), READER)
  t.match(await mesh('a', 'deploy', join(cluster.folder, 'reader.ts')), { code: 0 })
  t.equal(await a.client.actors.call('reader/x', 'read', ids.loaded), 1)
  t.equal(await until('the mark', async () => (await kept(a)).loaded.match(/.*loaded/)?.[0]), 'unfetched,loaded', 'loading is no fetch')
  for (const name of ['fetched', 'pinned', 'loaded'])
    t.match(await mesh('a', 'fetch', name, '--out', join(cluster.folder, `run-${name}`)), { code: 0 })

  await b.kill()
  t.match(await mesh('a', 'pin', 'pinned'), { code: 0, output: /is pinned/ })
  t.match(await mesh('a', 'rm', 'pinned'), { code: 2, output: /is pinned; pass --force/ })
  t.match(await mesh('a', 'rm', 'removed'), { code: 0, output: /deleted job/ })
  await t.rejects(a.client.removeJob('loaded'), { name: 'InUseError' })
  await t.rejects(a.client.retention({ maxAgeMs: -1 }), { name: 'InvalidParametersError', message: /maxAgeMs/ })
  t.same([hasModel('a', 'removed'), hasModel('b', 'removed')], [false, true])

  // The marks must come from the state folder.
  await a.kill()
  a = await cluster.join('a')
  b = await cluster.join('b')
  await cluster.members(2)
  await until('b to delete its copy', () => /deleted job \w+ \(removed\).*a command on .* has removed it/.test(b.output()) || undefined)
  t.notOk(hasModel('b', 'removed'))
  await until('b to learn of the pin', async () => (await kept(b)).pinned === 'pinned' || undefined)

  t.match(await mesh('b', 'retention', '--max-size', '20'), { code: 2, output: /--max-size needs a unit/ })
  t.match(await mesh('b', 'retention', '--max-age', '1s'), { code: 0, output: /maximum age: 1 s[\s\S]*not fetched/ })
  await until('a to log the deletion', () => /deleted job \w+ \(fetched\).*older than 1 s/.test(a.output()) || undefined)
  for (const node of [a, b]) {
    t.same(await kept(node), { unfetched: 'unfetched', pinned: 'pinned', loaded: 'loaded' })
    t.same(
      Object.keys(ids).filter(name => hasModel(node.name, name)),
      ['unfetched', 'pinned', 'loaded']
    )
  }
  await t.rejects(a.client.job('fetched'), { name: 'NotFoundError', message: /was deleted: it is older than 1 s/ })

  t.match(await mesh('a', 'rm', '--older-than', '0s'), { code: 0, output: `deleted job ${ids.unfetched}\n` })
  await a.client.removeJob('loaded', { force: true })
  await a.client.unpin('pinned')
  t.same((await a.client.retention({})).jobs, [])
})
