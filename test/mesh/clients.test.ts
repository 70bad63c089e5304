// runs long
import t from 'tap'
import { node, together, until } from './fixtures.ts'

t.test('no node counts a client as a member, while it runs, after it crashes, or after a restart', async t => {
  const a = await node(t)
  const changes: string[] = []
  a.mesh.onMembers(({ member }) => changes.push(member.peer))
  const client = await node(t, { isClient: true, invite: a.mesh.invite() })
  t.same(client.mesh.alive(), [a.mesh.peer])
  const b = await node(t, { invite: a.mesh.invite() })
  await together(a, b)
  const nodes = [a.mesh.peer, b.mesh.peer].sort()
  await until(() => [a, b, client].every(({ mesh }) => mesh.alive({ withClients: true }).length === 3), 'all know each other')
  for (const { mesh } of [a, b, client]) t.same(mesh.alive(), nodes)

  client.mesh.membership.stop()
  await client.mesh.host.stop()
  await until(() => a.mesh.alive({ withClients: true }).length === 2, 'the crash is noticed')
  t.same(
    a.mesh
      .members()
      .map(({ peer }) => peer)
      .sort(),
    nodes
  )
  t.notOk(changes.includes(client.mesh.peer))
  await a.end()
  const restarted = await node(t, { directory: a.directory })
  await together(restarted, b)
  t.same([restarted.mesh.missing(), restarted.mesh.absent()], [[], []])
})

t.test('a client that has closed returns with its saved membership, and has the records when it starts', async t => {
  const a = await node(t)
  const first = await node(t, { isClient: true, invite: a.mesh.invite() })
  await first.end()
  await until(() => a.mesh.membership.member(first.mesh.peer)?.state === 'left', 'the notice arrives')
  for (let i = 0; i < 100; i++) a.mesh.records.put('note', String(i), Uint8Array.of(i))
  const second = await node(t, { isClient: true, directory: first.directory })
  t.same(second.mesh.alive(), [a.mesh.peer])
  t.equal(second.mesh.records.list('note').length, 100)
})
