import t from 'tap'
import { z } from 'zod'
import { decodeRecord, encodeRecord } from '../../actors/fenced/epoch-codec.ts'
import { nextVoters } from '../../actors/fenced/epoch-core.ts'
import { Electorate } from '../../actors/fenced/epoch-electorate.ts'
import { type Elector, firstVoters } from '../../actors/fenced/epoch-electorate-core.ts'
import { actor, type RuntimeMesh } from '../../actors/index.ts'
import { encodeValue } from '../../actors/values.ts'
import { createRng, NoQuorumError, silentLogger } from '../../common/index.ts'
import { Meshes } from './meshes.ts'

type Records = Map<string, { sequence: number; payload: Uint8Array }>

/** Nodes that only track the electorate. They started in the order of their names, and records spread at once within a side. */
class Partitions {
  readonly nodes = new Map<string, Electorate>()
  readonly #records = new Map<string, Records>()
  sides: string[][] = []
  #sequence = 0
  #now = 0

  constructor(peers: string) {
    for (const peer of peers) {
      const records: Records = new Map()
      const alive = (): string[] => this.sides.find(side => side.includes(peer)) ?? [peer]
      const put = (_kind: string, key: string, payload: Uint8Array): void => {
        const record = { sequence: ++this.#sequence, payload }
        for (const other of alive()) this.#records.get(other)!.set(key, record)
      }
      const mesh = {
        peer,
        alive,
        members: () => [...peers].map((member, i) => ({ peer: member, epoch: i + 1, state: alive().includes(member) ? 'alive' : 'dead' })),
        missing: () => [],
        hostName: (member: string) => `host-${member}`,
        records: { define: () => {}, get: (_kind: string, key: string) => records.get(key), put }
      } as unknown as RuntimeMesh
      this.#records.set(peer, records)
      this.nodes.set(peer, new Electorate({ mesh, logger: silentLogger, staying: alive }))
    }
    this.split(peers)
  }

  /** Connects the nodes within each side. A node on no side is down. */
  split(...sides: string[]): void {
    this.sides = sides.filter(side => side !== '').map(side => [...side])
    for (const side of this.sides) {
      const all = side.flatMap(peer => [...this.#records.get(peer)!]).sort(([, a], [, b]) => a.sequence - b.sequence)
      for (const peer of side) for (const [key, record] of all) this.#records.get(peer)!.set(key, record)
    }
    this.pass(0)
  }

  pass(ms: number): void {
    this.#now += ms
    for (const peer of this.sides.flat()) this.nodes.get(peer)!.update(this.#now)
  }

  stop(peer: string): void {
    this.nodes.get(peer)!.retire()
    this.split(...this.sides.map(side => side.join('').replace(peer, '')))
  }

  canCreate(peer: string): boolean {
    return this.nodes.get(peer)!.blockedBy().length === 0
  }
}

t.test('nodes that stopped in order no longer count, and cannot create actors until the others readmit them', async t => {
  const mesh = new Partitions('abcdef')
  for (const peer of 'abcd') mesh.stop(peer)
  t.same(mesh.nodes.get('e')!.firstVoters('x/1'), { voters: ['e', 'f'], quorum: 2 })
  mesh.split('abcd')
  mesh.pass(60_000)
  t.throws(() => mesh.nodes.get('d')!.firstVoters('x/1'), { name: NoQuorumError.name, message: /0 of 2 .* host-e, host-f$/ })
  mesh.split('abcdef')
  t.same(mesh.nodes.get('a')!.peers(), [...'abcdef'])
})

t.test('nodes that are killed over time are excluded, as long as three electors remain', async t => {
  const mesh = new Partitions('abcdefg')
  mesh.split('defg')
  mesh.pass(9999)
  t.equal(mesh.nodes.get('g')!.peers().length, 7, 'a short outage changes nothing')
  mesh.pass(1)
  for (const side of ['efg', 'fg']) {
    mesh.split(side)
    mesh.pass(10_000)
    t.ok(mesh.canCreate('g'))
  }
  t.same(mesh.nodes.get('g')!.peers(), [...'efg'])
})

t.test('of two equal halves, only the one with the longest-running node creates actors', async t => {
  const mesh = new Partitions('abcdef')
  mesh.split('aef', 'bcd')
  t.same([mesh.canCreate('f'), mesh.canCreate('b')], [true, false])
})

t.test('declaring nodes lost gives the others a quorum', async t => {
  const mesh = new Partitions('ab')
  mesh.stop('b')
  mesh.split('b')
  t.same(mesh.nodes.get('b')!.blockedBy(), ['a'])
  mesh.nodes.get('b')!.declareLost(['a'])
  t.ok(mesh.canCreate('b'))
})

t.test('no sequence of partitions, kills, stops and restarts gives two sides a quorum', async t => {
  let withQuorum = 0
  for (let seed = 0; seed < 150; seed++) {
    const random = createRng(seed)
    const peers = 'abcdefg'.slice(0, 2 + random.int(6))
    const mesh = new Partitions(peers)
    for (let step = 0; step < 30; step++) {
      const running = mesh.sides.flat()
      const action = random.int(3)
      if (action === 0) mesh.pass(10_000)
      else if (action === 1 && running.length > 0) mesh.stop(running[random.int(running.length)]!)
      else {
        const sideOf = [...peers].map(() => random.int(5) >> 1)
        mesh.split(...[0, 1].map(side => [...peers].filter((_, i) => sideOf[i] === side).join('')))
      }
      const sides = mesh.sides.filter(side => side.some(peer => mesh.canCreate(peer)))
      if (sides.length > 1) return void t.fail(`seed ${seed}, step ${step}: ${JSON.stringify(sides)} can all create actors`)
      withQuorum += sides.length
    }
  }
  t.ok(withQuorum > 1000, `one side had a quorum in ${withQuorum} states`)
})

t.test('in a large mesh a bounded committee of live nodes votes on a new actor', async t => {
  const electors: Elector[] = Array.from({ length: 500 }, (_, i) => ({ peer: `n${i}`, alive: i % 10 > 0, started: 1, excluded: false }))
  const { voters, quorum } = firstVoters('x/1', electors)!
  t.equal(quorum, 8)
  t.ok(voters.length <= 15 && voters.every(peer => !peer.endsWith('0')), voters.join())
})

t.test('a dead voter keeps its place only while the live voters are a majority', async t => {
  const known = ['a', 'b', 'c']
  t.same(nextVoters('x/1', known, 3, { staying: ['a', 'b'], alive: ['a', 'b'], known }), known)
  t.same(nextVoters('x/1', known, 3, { staying: ['a'], alive: ['a', 'b'], known }), ['a'])
})

t.test('every new actor finds a majority while two of five nodes are dead', async t => {
  const Counter = actor('counter', { state: z.object({ n: z.number().default(0) }), calls: { add: ({ state }) => ++state.n } })
  const meshes = await Meshes.of(t, [...'abcde'])
  for (const runtime of meshes.runtimes) runtime.register(Counter)
  for (const peer of 'de') meshes.kill(peer)
  const { runtime } = meshes.node('a')
  for (let i = 0; i < 20; i++) {
    t.equal(await runtime.at(Counter, `k${i}`).call('add'), 1)
    t.same(runtime.voters({ actor: 'counter', key: `k${i}` }), ['a', 'b', 'c'])
  }
})

t.test('an epoch record without a version is read, and one of a newer version is refused', async t => {
  const common = { epoch: 1, owner: 'a', voters: ['a'], sources: [], runs: false }
  const record = { ...common, bootId: 'x' }
  const stored = { ...common, life: 'x' }
  t.same(decodeRecord(encodeRecord(record)), record)
  t.same(decodeRecord(encodeValue(stored, 'record')), record)
  t.throws(() => decodeRecord(encodeValue({ ...stored, version: 2 }, 'record')), /format version 2/)
})
