import { cpSync, renameSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { lackingVoters } from '../../mesh/copies/sources-core.ts'
import { openState } from '../../mesh/index.ts'
import { failure, folder, node, recorder, type TestNode, together, until } from './fixtures.ts'

type Test = Parameters<typeof folder>[0]

function copyOf(t: Test, directory: string): string {
  const copy = join(folder(t), 'node')
  cpSync(directory, copy, { recursive: true })
  return copy
}

async function three(t: Test): Promise<[TestNode, TestNode, TestNode]> {
  const a = await node(t)
  const [b, c] = [await node(t, { invite: a.mesh.invite() }), await node(t, { invite: a.mesh.invite() })]
  await together(a, b, c)
  return [a, b, c]
}

t.test('a node needs a majority of current voters, or else all voters that may return', async t => {
  const lacking = (group: string, current: string, behind = '', gone = '') => {
    const sources = [...current, ...behind].map(peer => ({ peer, isCurrent: current.includes(peer) }))
    return lackingVoters('s', [...group], sources, peer => gone.includes(peer)).join('')
  }
  t.same([lacking('sab', 'a'), lacking('sab', 'ab'), lacking('sab', 'a', 'b'), lacking('sab', 'a', '', 'b')], ['b', '', '', ''])
  t.same([lacking('s', ''), lacking('sa', ''), lacking('sa', 'a'), lacking('abc', '')], ['', 'a', '', ''])
  t.same([lacking('sabcd', 'abc'), lacking('sabcd', 'ab', 'c'), lacking('sabcd', 'abx')], ['', 'd', 'cd'])
})

t.test('only a copy of a folder that was in use is suspect by itself', async t => {
  const behind = (directory: string) => {
    const state = openState(directory)
    state.close()
    return state.history.behind
  }
  const directory = join(folder(t), 'node')
  const state = openState(directory)
  // The file's creation time is recognized once it differs from the time of its last change.
  await new Promise(resolve => setTimeout(resolve, 20))
  state.history.advance()
  const { mark } = state.history
  const hot = copyOf(t, directory)
  // This is what a crash leaves behind.
  state.history.close = () => {}
  state.close()
  renameSync(directory, `${directory}-moved`)
  t.equal(behind(`${directory}-moved`), undefined, 'a folder that was renamed after a crash')
  t.equal(behind(copyOf(t, `${directory}-moved`)), undefined, 'a closed folder on another disk')
  t.same([behind(hot), behind(hot)], ['copied', 'copied'], 'a restart does not end the suspicion')

  const next = openState(`${directory}-moved`)
  t.teardown(() => next.close())
  const { history } = next
  t.same(
    [history.contains(mark), history.contains({ ...mark, step: 2 }), history.contains({ ...mark, run: 'other' })],
    [true, false, false]
  )
})

t.test('the oldest runs are forgotten without making their marks look foreign', async t => {
  const directory = folder(t)
  const marks = Array.from({ length: 35 }, () => {
    const state = openState(directory)
    state.history.advance()
    state.close()
    return state.history.mark
  })
  const state = openState(directory)
  t.teardown(() => state.close())
  t.ok(marks.every(mark => state.history.contains(mark)))
  t.notOk(state.history.contains({ ...marks.at(-1)!, run: 'other' }))
})

t.test('a restored node neither promises nor votes until it has the votes that it has lost', async t => {
  let [a, b, c] = await three(t)
  const voters = [a, b, c].map(({ mesh }) => mesh.peer)
  const propose = ({ mesh }: TestNode, value: number, deadline?: number) =>
    mesh.agreement.propose('key', { voters, choose: () => Uint8Array.of(value), deadline })
  const prepare = (mesh: TestNode['mesh']) => void mesh.catchUp.register({ groups: () => [voters] })
  await c.end()
  const old = copyOf(t, c.directory)
  c = await node(t, { directory: c.directory })
  await until(
    () =>
      b.state
        .kv(`marks/${b.mesh.name}`)
        .entries()
        .some(([, bytes]) => Buffer.from(bytes).includes(c.state.history.mark.run)),
    'the new run is known'
  )
  await b.end()
  await propose(a, 1)
  await Promise.all([a.end(), c.end()])

  b = await node(t, { directory: b.directory })
  c = await node(t, { directory: old, prepare })
  await until(() => /does not vote.* it waits for/.test(b.mesh.problems().join()), 'the other member shows the problem')
  await t.rejects(propose(b, 2, 300), { name: 'NoQuorumError' })
  a = await node(t, { directory: a.directory })
  await until(() => !c.mesh.catchUp.isBehind(), 'the node has caught up')
  await a.end()
  t.same((await propose(b, 2)).value, Uint8Array.of(1))
  await until(() => b.mesh.problems().length === 0, 'the problem is gone')

  await c.end()
  a = await node(t, { directory: a.directory })
  c = await node(t, { directory: old, prepare })
  await together(a, b, c)
  t.notOk(c.mesh.catchUp.isBehind(), 'what the members remember of the lost runs no longer counts')
})

t.test('a copy waits for a member that is down, unless that is revoked or the operator vouches for the copy', async t => {
  const [a, b, c] = await three(t)
  const voters = [a, b, c].map(({ mesh }) => mesh.peer)
  const prepare = (mesh: TestNode['mesh']) => void mesh.catchUp.register({ groups: () => [voters] })
  await Promise.all([a.end(), c.mesh.stop()])
  const [first, second] = [copyOf(t, c.directory), copyOf(t, c.directory)]
  const trusted = await node(t, { directory: first, prepare, trustState: true })
  t.notOk(trusted.mesh.catchUp.isBehind())
  await together(b, trusted)
  await until(
    () =>
      b.state
        .kv(`marks/${b.mesh.name}`)
        .entries()
        .some(([, bytes]) => Buffer.from(bytes).includes(trusted.state.history.mark.run)),
    'the run is known'
  )
  await trusted.end()

  const outdated = await node(t, { directory: second, prepare, trustState: true })
  await until(() => /it waits for .*mesh revoke/.test(outdated.mesh.problems().join()), 'a member proves the operator wrong')
  b.mesh.revoke(a.mesh.peer)
  await until(() => !outdated.mesh.catchUp.isBehind(), 'the node votes without the revoked member')
})

t.test('a second process with one identity is refused, and both are told', async t => {
  const a = await node(t, { hostname: 'first' })
  const logger = recorder()
  const b = await node(t, { invite: a.mesh.invite(), hostname: 'original', logger })
  await together(a, b)
  await until(() => a.mesh.capabilities(b.mesh.peer) !== undefined, 'the name is known')
  const { epoch } = a.mesh.membership.member(b.mesh.peer)!
  const error = await failure(node(t, { directory: copyOf(t, b.directory) }))
  t.match(error, {
    name: 'AdmissionError',
    exitCode: 2,
    message: /identity is in use by the running node original .* copies of each other/
  })
  const problem = /a second node with the identity of original \(127.0.0.1\) was refused at 127.0.0.1/
  await until(() => [a, b].every(({ mesh }) => problem.test(mesh.problems().join())), 'both members show the problem')
  t.match(logger.lines.join('\n'), problem)
  t.match(a.mesh.membership.member(b.mesh.peer), { state: 'alive', epoch }, 'the original is not disturbed')
  t.notOk(b.mesh.catchUp.isBehind())
})

t.test('a restarted node is admitted although a connection of its last run is still open', async t => {
  const membership = { directTimeout: 3_600_000, probeTimeout: 3_600_000, suspicionMin: 3_600_000 }
  const a = await node(t, { membership })
  const b = await node(t, { invite: a.mesh.invite(), membership })
  await together(a, b)
  // The process falls silent and dials nobody, as after a power failure.
  b.mesh.host.connect = () => new Promise(() => {})
  for (const connection of b.mesh.host.libp2p.getConnections()) (connection as unknown as { maConn: { pause(): void } }).maConn.pause()
  const restarted = await node(t, { directory: copyOf(t, b.directory), membership })
  await until(() => restarted.mesh.connected().length === 1 && !restarted.mesh.catchUp.isBehind(), 'the new run takes part')
  t.notMatch(a.mesh.problems().join(), /second node/)
})

t.test('restarts of one node and of the whole mesh are never mistaken for a copy', async t => {
  const logger = recorder()
  let nodes: TestNode[] = await three(t)
  for (const restarting of [[0], [1, 2], [0, 1, 2]]) {
    await Promise.all(restarting.map(i => nodes[i]!.end()))
    nodes = await Promise.all(nodes.map((old, i) => (restarting.includes(i) ? node(t, { directory: old.directory, logger }) : old)))
    await together(...nodes)
  }
  t.notMatch(logger.lines.join('\n'), /copy|caught up|identity/)
})
