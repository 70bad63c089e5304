// runs long
import { decode, encode } from '@ipld/dag-cbor'
import t from 'tap'
import { node, type TestNode, together, until } from './fixtures.ts'

const absent = ({ mesh }: TestNode) => mesh.absent().map(({ peer }) => peer)

t.test('a member that is down stays listed through restarts and after it is forgotten, for a week or until it is revoked', async t => {
  const first = await node(t)
  const down = await node(t, { invite: first.mesh.invite(), hostname: 'beta' })
  await together(first, down)
  const { peer } = down.mesh
  await until(() => first.mesh.capabilities(peer) !== undefined, 'its name is known')
  t.same(absent(first), [])
  await Promise.all([down.end(), first.end()])

  const again = await node(t, { directory: first.directory, membership: { forgetAfter: 300 } })
  t.same([absent(again), again.mesh.hostName(peer)], [[peer], 'beta (127.0.0.1)'])
  await together(again, await node(t, { invite: again.mesh.invite() }))
  const lost = again.state.kv(`lost-addresses/${again.mesh.name}`)
  await until(() => lost.get(peer) !== undefined, 'it is forgotten')
  t.same(absent(again), [peer])

  const stored = lost.get(peer)!
  lost.put(peer, encode({ ...decode<object>(stored), since: Date.now() - 8 * 86_400_000 }))
  t.same(absent(again), [])
  lost.put(peer, stored)
  again.mesh.revoke(peer)
  t.same(absent(again), [])
})

t.test('a member that left while a node was down is not listed there, and can join again', async t => {
  const a = await node(t)
  const [b, leaver] = [await node(t, { invite: a.mesh.invite() }), await node(t, { invite: a.mesh.invite() })]
  await together(a, b, leaver)
  await a.end()
  await leaver.mesh.leave()
  await leaver.end()
  const again = await node(t, { directory: a.directory })
  await together(again, b)
  await until(() => absent(again).length === 0, 'the departure is known')
  const { mesh } = await node(t, { directory: leaver.directory, invite: b.mesh.invite() })
  await until(() => again.mesh.records.get('departure', mesh.peer)?.payload.length === 0, 'the departure is withdrawn')
  t.equal(mesh.peer, leaver.mesh.peer)
})

t.test('all members count as up only if none is down or has another time', async t => {
  const first = await node(t)
  const down = await node(t, { invite: first.mesh.invite() })
  await together(first, down)
  await until(() => first.mesh.capabilities(down.mesh.peer) !== undefined && first.mesh.allMembersUp(), 'all are up')
  await down.end()
  await until(() => !first.mesh.allMembersUp(), 'the loss is noticed')
  first.mesh.revoke(down.mesh.peer)
  t.ok(first.mesh.allMembersUp())

  const ahead = await node(t, { invite: first.mesh.invite(), wallClock: () => Date.now() + 180_000 })
  await together(first, ahead)
  await until(() => first.mesh.capabilities(ahead.mesh.peer) && ahead.mesh.capabilities(first.mesh.peer), 'they know each other')
  t.same([first.mesh.allMembersUp(), ahead.mesh.allMembersUp()], [false, false])
})

t.test('a clean stop is remembered through a restart of the others, until that node returns', async t => {
  const first = await node(t)
  const second = await node(t, { invite: first.mesh.invite() })
  await together(first, second)
  const { peer } = second.mesh
  t.notOk(first.mesh.hasStopped(peer))
  second.mesh.announceStop()
  await until(() => first.mesh.hasStopped(peer), 'the stop is known')
  await Promise.all([second.end(), first.end()])
  const again = await node(t, { directory: first.directory })
  t.same([absent(again), again.mesh.hasStopped(peer)], [[peer], true])
  await node(t, { directory: second.directory, invite: again.mesh.invite() })
  await until(() => !again.mesh.hasStopped(peer), 'the stop is withdrawn')
})
