import type { Connection } from '@libp2p/interface'
import t from 'tap'
import { silentLogger } from '../../common/index.ts'
import { type BlackHole, BlackHoles } from '../../mesh/black-holes.ts'
import type { Member } from '../../mesh/membership/index.ts'
import { ManualClock } from '../manual-clock.ts'

/** Node `a` with connections to `peers`. A connection that is aborted is replaced at once, and echoes to `broken` peers never return. */
function node(peers: string[]) {
  const clock = new ManualClock()
  const broken = new Set<string>()
  const dead = new Set<string>()
  const socket = { bytesRead: 0 }
  const connections = new Map<string, Connection>()
  const aborted: string[] = []
  const connect = (peer: string) => {
    const newStream = async () => {
      const stream = new EventTarget()
      const send = (data: Uint8Array) => broken.has(peer) || stream.dispatchEvent(Object.assign(new Event('message'), { data }))
      return Object.assign(stream, { send, close: async () => {}, abort() {} })
    }
    const abort = () => {
      aborted.push(peer)
      connect(peer)
    }
    connections.set(peer, { status: 'open', maConn: { socket }, newStream, abort } as unknown as Connection)
  }
  for (const peer of peers) connect(peer)
  const released: string[] = []
  const holes = new BlackHoles({
    host: { peer: 'a', peers: () => peers, connection: peer => connections.get(peer) },
    membership: {
      alive: () => ['a', ...peers.filter(peer => !broken.has(peer))],
      member: peer => ({ state: dead.has(peer) ? 'dead' : 'alive', version: new Uint8Array() }) as Member
    },
    clock,
    logger: silentLogger,
    hostName: peer => `host-${peer}`,
    onReleased: peer => void released.push(peer)
  })
  const found: BlackHole[] = []
  holes.onFound(hole => void found.push(hole))
  return { clock, broken, dead, socket, aborted, released, holes, found }
}

t.test('a peer that drops large packets is named once and kept out until a check passes', async t => {
  const { clock, broken, released, holes, found } = node(['b', 'c'])
  await clock.advance(10_000)
  broken.add('c')
  await clock.advance(15_000)
  t.match(found, [{ culprit: 'c', message: /^evicted host-c: it drops large packets/ }])
  await clock.advance(100_000)
  t.same([found.length, holes.allows('b'), holes.allows('c'), released], [1, true, false, []])
  broken.clear()
  await clock.advance(7000)
  t.same([holes.allows('c'), released], [true, ['c']])
})

t.test('a node that fails with all of its peers names itself, and one with a single peer names neither', async t => {
  for (const [peers, culprit] of [
    [['b', 'c', 'd'], 'a'],
    [['b'], undefined]
  ] as const) {
    const { clock, broken, found } = node([...peers])
    for (const peer of peers) broken.add(peer)
    await clock.advance(20_000)
    t.same(
      found.map(hole => hole.culprit),
      [culprit]
    )
  }
})

t.test('a congested connection that still delivers bytes is left alone', async t => {
  const { clock, broken, socket, aborted, holes } = node(['b'])
  broken.add('b')
  for (let i = 0; i < 20; i++) {
    socket.bytesRead++
    await clock.advance(4000)
  }
  t.same([aborted, holes.allows('b')], [[], true])
})

t.test('a dead peer must pass a check on its new connection before it can return', async t => {
  const { clock, broken, dead, holes } = node(['b', 'c'])
  dead.add('b').add('c')
  broken.add('c')
  t.same([holes.allows('b'), holes.allows('c')], [false, false])
  await clock.advance(0)
  t.same([holes.allows('b'), holes.allows('c')], [true, false])
})

t.test('a dead peer is named even if its own small messages still arrive', async t => {
  const { clock, broken, dead, socket, holes, found } = node(['b', 'c'])
  dead.add('c')
  broken.add('c')
  holes.allows('c')
  for (let i = 0; i < 6; i++) {
    socket.bytesRead += 300
    await clock.advance(1000)
  }
  t.match(found, [{ culprit: 'c' }])
})
