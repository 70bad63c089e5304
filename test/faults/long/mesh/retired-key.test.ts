// starts processes
import { join } from 'node:path'
import t from 'tap'
import { writeKeyFile } from '../../../../mesh/admission/index.ts'
import { createHost, createIdentity, keyAuthority, readKeyFile } from '../../../../mesh/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, ended, jsonLines, spec, until } from '../../../processes/cluster.ts'

t.setTimeout(300_000)

t.test('after a rotation, a running trainer refuses the old key, and a node with that key is not ready', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const [first, second] = ['first.key', 'second.key'].map(name => join(cluster.folder, name)) as [string, string]
  writeKeyFile(first)
  const port = 20_000 + Math.floor(Math.random() * 10_000)
  const { client, process: node } = await cluster.join('a', ['--key', first, '--bulk-ports', `${port}-${port + 1}`])
  const { job } = await client.submit(spec({ epochs: 1000 }))
  await until('the job to train', async () => (await client.job(job)).step > 0)
  const dialTrainer = async (keyFile: string): Promise<string> => {
    const host = await createHost({ authority: keyAuthority(createIdentity(), readKeyFile(keyFile)), listen: [] })
    const connecting = host.connect(undefined, [`/ip4/127.0.0.1/tcp/${port}`])
    return await connecting
      .then(
        ({ remotePeer }) => `${remotePeer}`,
        error => error.message
      )
      .finally(() => host.stop())
  }
  const [{ trainer }] = (await client.job(job)).members
  t.equal(await dialTrainer(first), trainer)

  await ended(cluster.command(['key', 'rotate', second, '--node', join(cluster.folder, 'a')]).child)
  t.match(await dialTrainer(first), /refused this node: the shared key that has admitted \w+ has been replaced/)
  t.equal(await dialTrainer(second), trainer)

  const [address] = (await client.status()).addresses
  const readiness = async (name: string, key: string) => {
    const flags = ['--state-dir', join(cluster.folder, name), '--cpus', '0', '--listen', '/ip4/127.0.0.1/tcp/0', '--http', '0']
    const { output } = cluster.command(['join', '--json', ...flags, '--key', key, '--peer', address!])
    const { url } = await until(`${name} to serve`, () => jsonLines(output()).find(({ type }) => type === 'http'))
    return async () => {
      const response = await fetch(`${url}/readyz`)
      return `${response.status} ${(await response.text()).trim()}`
    }
  }
  const [late, fresh] = [await readiness('late', first), await readiness('fresh', second)]
  await until('the node with the old key to be unready', async () => (await late()) === '503 retired key')
  t.equal(await fresh(), '200 ok')
  t.equal(node.exitCode, null)
})

t.test('the audit log names each new invite by its id, and never has the invite', async t => {
  const { client, invite: printed } = await (await Cluster.create(t)).join('a')
  const created = await client.invite({ ttl: 600_000, once: true })
  const [first, second] = await client.invites()
  const { entries } = await client.access.audit()
  t.same(entries.map(({ action, detail }) => [action, detail]).sort(), [
    ['POST /v1/invite', `the invite ${second!.id}, valid for one node until ${new Date(second!.expiry).toISOString()}`],
    ['mesh join', `the invite ${first!.id}, valid for any number of nodes until ${new Date(first!.expiry).toISOString()}`]
  ])
  for (const invite of [printed, created]) t.notMatch(JSON.stringify(entries), invite.slice(-40))
})
