import { randomBytes } from 'node:crypto'
import t from 'tap'
import { encodeShortInvite, parseInvite } from '../../../mesh/admission/index.ts'
import { claimInvite } from '../../../mesh/admission/invite.ts'
import { createIdentity } from '../../../mesh/index.ts'
import { newAuthority, node, together, until } from '../fixtures.ts'

t.test('a short token keeps the terms, and the addresses of its issuer and of two other members in their order', async t => {
  const founder = newAuthority()
  const { peer } = founder.identity
  const own = ['/ip4/10.0.0.1', '/ip6/fd00::1', '/dns4/lab.example'].map(host => `${host}/tcp/4001/p2p/${peer}`)
  const others = [2, 3, 4].map(i => `/ip4/10.0.0.${i}/tcp/4001/p2p/${createIdentity().peer}`)
  const long = parseInvite(founder.invite([...others, ...own], 60_000, true), 0)
  const token = encodeShortInvite(long, peer)
  const { id, mesh, expiry, once, addresses } = parseInvite(token, 0)
  t.same([id, mesh, expiry, once, addresses], [long.id, founder.mesh, long.expiry, true, [...others.slice(0, 2), ...own]])
  t.throws(() => parseInvite(token, expiry + 3_600_000), /the invite expired/)
  for (const length of [3, 50, 100, token.length - 1]) t.throws(() => parseInvite(token.slice(0, length), 0), /copy the whole token/)
})

t.test('any member admits the holder of a short invite until it is withdrawn, also when its issuer is down', async t => {
  const a = await node(t)
  const first = a.mesh.invite({ short: true })
  t.ok(first.length < 170, `it has ${first.length} characters`)
  const b = await node(t, { invite: first })
  await together(a, b)
  const invite = b.mesh.invite({ short: true })
  await until(() => a.mesh.invites.list().length === 2, 'the invite is known')
  await b.end()
  t.equal((await node(t, { invite })).mesh.name, a.mesh.name)
  await a.mesh.invites.withdraw(invite)
  await t.rejects(node(t, { invite }), { exitCode: 2, message: /has been withdrawn/ })
})

t.test('a short invite needs its secret, and its signed terms hold whatever the token says', async t => {
  const { mesh } = await node(t)
  const invite = parseInvite(mesh.invite({ short: true, once: true }), 0)
  const mistyped = { ...invite, secret: randomBytes(32) }
  await t.rejects(node(t, { invite: encodeShortInvite(mistyped, mesh.peer) }), { exitCode: 2, message: /check that it was copied/ })
  const { peer } = createIdentity()
  const { grant, proof } = claimInvite(mistyped, peer)
  t.throws(() => mesh.host.authority.admit(grant, proof, peer), /does not hold the secret/)
  const unlimited = encodeShortInvite({ ...invite, once: false }, mesh.peer)
  await node(t, { invite: unlimited })
  await t.rejects(node(t, { invite: unlimited }), { message: /has been used by another node/ })
})
