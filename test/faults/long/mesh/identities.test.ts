// starts processes
// An operator invites, clones, restores and rekeys the nodes of a mesh with the `mesh` command.
import { execFileSync } from 'node:child_process'
import { renameSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { writeKeyFile } from '../../../../mesh/admission/index.ts'
import { Cluster, type ClusterNode, ended, jsonLines, until } from '../../../processes/cluster.ts'

t.setTimeout(600_000)

const COUNTER = `
import { actor } from 'gradmesh'
const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: { add: ({ state }, by) => (state.n += by) }
})`

t.test('a mesh keeps its state through a cloned node, a restored folder and a new key', async t => {
  const cluster = await Cluster.create(t)
  const path = (name: string) => join(cluster.folder, name)
  async function mesh(code: number, ...args: string[]): Promise<string> {
    const { child, output } = cluster.command(args)
    await ended(child)
    t.equal(child.exitCode, code, `mesh ${args.slice(0, 2).join(' ')}: ${output().slice(0, 300)}`)
    return output()
  }
  const start = (name: string) => ['join', '--state-dir', path(name), '--listen', '/ip4/127.0.0.1/tcp/0', '--cpus', '0']
  const add = ({ client }: ClusterNode, by: number, deadline = 60_000) => client.actors.call('counter/x', 'add', by, { deadline })
  const problemsOn = async ({ client }: ClusterNode) => `${(await client.status()).problems}`
  function copy(node: ClusterNode, to: string): void {
    node.process.kill('SIGSTOP')
    execFileSync('cp', ['-a', path(node.name), path(to)])
    node.process.kill('SIGCONT')
  }

  writeKeyFile(path('first.key'))
  let a = await cluster.join('a', ['--key', path('first.key')])
  const once = (await mesh(0, 'invite', '--once', '--node', path('a'))).trim()
  let b = await cluster.join('b', ['--invite', once])
  let c = await cluster.join('c')
  await cluster.members(3)
  t.match(await mesh(2, ...start('second'), '--invite', once), /the invite has been used by another node/)
  const open = jsonLines(await mesh(0, 'invite', 'list', '--json', '--node', path('c'))).find(({ state }) => state === 'open')
  t.match(await mesh(0, 'invite', '--node', path('b'), 'withdraw', String(open?.['id'])), /is withdrawn/)
  t.match(await mesh(0, 'invite', 'list', '--node', path('a')), /^(?=.* withdrawn\b)(?=.* used by )(?=.* open for )/s)
  writeFileSync(path('counter.ts'), COUNTER)
  await mesh(0, 'deploy', path('counter.ts'), '--node', path('a'))
  t.equal(await add(a, 1), 1)

  copy(c, 'clone')
  t.match(await mesh(2, ...start('clone')), /its identity is in use by the running node .*\/c .* are copies of each other/)
  await until('the original to be told', () => c.output().includes('a second node with the identity'))
  t.match(await mesh(0, 'status', '--node', path('b')), /a second node with the identity/)

  copy(c, 'c.bak')
  await b.kill()
  t.equal(await add(a, 100), 101)
  await Promise.all([a.kill(), c.kill()])
  rmSync(path('c'), { recursive: true })
  renameSync(path('c.bak'), path('c'))
  ;[b, c] = await Promise.all([cluster.join('b'), cluster.join('c')])
  await until('the problem to be shown', async () => /\/c .* does not vote .* it waits for .*\/a/.test(await problemsOn(b)))
  await t.rejects(add(b, 0, 1000), 'the old state is not served')
  a = await cluster.join('a', ['--key', path('first.key')])
  await until('the node to catch up', () => c.output().includes('the node votes again'))
  await a.kill()
  t.equal(await add(b, 1), 102)

  await c.kill()
  execFileSync('cp', ['-a', path('c'), path('moved')])
  rmSync(path('c'), { recursive: true })
  renameSync(path('moved'), path('c'))
  c = await cluster.join('c', ['--trust-state'])
  await cluster.members(2)
  t.equal(await add(b, 1), 103, 'a folder that was moved after a crash votes while a member is down, if the operator vouches for it')

  t.match(await mesh(0, 'key', 'rotate', path('second.key'), '--node', path('b')), /is not reachable, and accepts the old key/)
  const peers = ['--peer', (await b.client.status()).addresses[0]!]
  const refused = cluster.command([...start('late'), '--key', path('first.key'), ...peers])
  await until('the old key to be refused', () => /the shared key .* has been replaced/.test(refused.output()))
  const admitted = cluster.command([...start('new'), '--key', path('second.key'), ...peers])
  await until('the new key to be accepted', () => /has joined/.test(admitted.output()))
  t.match(await mesh(0, 'call', 'counter/x', 'add', '1', '--node', path('new')), /^104$/m)
})
