// What a revoked node has deployed and set stays in effect until the operator rolls it back.
import { writeFile } from 'node:fs/promises'
import { join as path } from 'node:path'
import t from 'tap'
import { serveControl } from '../../../../cli/control/server.ts'
import { join, type RunningNode } from '../../../../index.ts'
import { Cluster, ended, jsonLines, until } from '../../../processes/cluster.ts'

t.setTimeout(360_000)

t.test('revoking a node keeps its deployments and policy, lists them, and rolls them back on request', async t => {
  const cluster = await Cluster.create(t)
  async function start(name: string, inviter?: RunningNode): Promise<RunningNode> {
    const invite = (await inviter?.invite({ ttl: 600_000 })) ?? ''
    const node = await join({ stateDir: path(cluster.folder, name), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 0, invite })
    t.teardown(() => node.close())
    return node
  }
  async function deploy(node: RunningNode, name: string, answer: string): Promise<string> {
    const file = path(cluster.folder, 'module.ts')
    await writeFile(file, `import { actor } from 'gradmesh'\nexport default actor('${name}', { calls: { who: () => '${answer}' } })`)
    return (await node.deploy(file, { now: true })).version
  }
  const a = await start('a')
  const [b, laptop] = [await start('b', a), await start('laptop', a)]
  await until('three members', async () => (await laptop.status()).members.filter(member => member.release).length === 3)
  const control = await serveControl({ folder: a.stateDir, service: a })
  t.teardown(() => control.close())
  async function revoke(...flags: string[]): Promise<string> {
    const { child, output } = cluster.command(['revoke', laptop.peer, '--node', a.stateDir, ...flags])
    await ended(child)
    t.equal(child.exitCode, 0)
    return output()
  }
  const ask = (node: RunningNode, address: string) => node.actors.call(address, 'who', null, { deadline: 60_000, node: node.peer })

  const first = await deploy(a, 'shared', 'a')
  await a.actors.policy({ stall: 20 })
  const [second, only] = [await deploy(laptop, 'shared', 'laptop'), await deploy(laptop, 'own', 'laptop')]
  await laptop.actors.policy({ memory: 512 })

  t.equal(await ask(a, 'shared/active'), 'laptop')
  const listed = await revoke()
  t.match(listed, 'the code that it deployed keeps running and answering calls:')
  t.equal(await ask(a, 'shared/active'), 'laptop')
  t.match(listed, `deployment shared: version ${second.slice(-12)} (before: version ${first.slice(-12)})`)
  t.match(listed, `deployment own: version ${only.slice(-12)} (before: not deployed)`)
  t.match(listed, /\n {2}policy memory: 512 \(before: 256\)\nto roll them back: .* revoke \w+ --roll-back/)
  await t.rejects(laptop.closed, /removed from the mesh/)
  await b.close()
  const restarted = await start('b')
  t.match(await restarted.actors.policy(), { memory: 512, stall: 20 })
  t.equal(await ask(restarted, 'shared/x'), 'laptop', 'a node that restarts still runs the bundle')

  t.match(jsonLines(await revoke('--roll-back', '--json')), [
    {
      type: 'revoked',
      rolledBack: true,
      deployments: [
        { name: 'own', version: only, previous: null },
        { name: 'shared', version: second, previous: first }
      ],
      policy: [{ setting: 'memory', value: 512, previous: 256 }],
      warnings: { length: 0 }
    }
  ])
  await until('the active actor to run the earlier code', async () => (await ask(restarted, 'shared/x')) === 'a')
  await until('the actor from before the revocation to do so too', async () => (await ask(a, 'shared/active')) === 'a')
  await t.rejects(ask(a, 'own/x'), { name: 'NotFoundError' })
  t.match(await a.actors.policy(), { memory: 256, stall: 20 })
  const again = await a.revokeMember(laptop.peer, { rollBack: true })
  t.same([again.deployments, again.policy], [[], []], 'a second rollback changes nothing')
})
