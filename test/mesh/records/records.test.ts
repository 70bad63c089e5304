import t from 'tap'
import { createRng, systemClock } from '../../../common/index.ts'
import { type Control, createControl } from '../../../mesh/control/index.ts'
import type { Host } from '../../../mesh/host.ts'
import { Records, type RecordsInit } from '../../../mesh/records/index.ts'
import { Records as Message, type Record as Wire } from '../../../mesh/records/messages.ts'
import { type KeyValue, openState } from '../../../mesh/state/index.ts'
import { testSeed } from '../../seed.ts'
import { admittedBy, failure, folder, host, newAuthority, pair, recorder, until } from '../fixtures.ts'

const text = (value: string) => new TextEncoder().encode(value)
const read = (bytes: Uint8Array | undefined) => bytes && new TextDecoder().decode(bytes)

interface Side {
  host: Host
  records: Records
  /** The peers to which it pushes and with which it synchronizes. */
  peers: Set<string>
}

/** Creates fully connected hosts of one mesh, each with a record service. */
async function sides(t: { teardown(callback: () => unknown): void; comment(...args: unknown[]): void }, n: number): Promise<Side[]> {
  const seed = String(testSeed())
  t.comment('seed', seed)
  const founder = newAuthority()
  const hosts = await Promise.all(Array.from({ length: n }, (_, i) => host(t, i === 0 ? founder : admittedBy(founder))))
  for (const [i, a] of hosts.entries()) for (const b of hosts.slice(i + 1)) await a.connect(b.peer, b.addresses())
  await until(() => hosts.every(h => h.peers().length === n - 1), 'all are connected')
  return await Promise.all(
    hosts.map(async host => {
      const control = await createControl({ host })
      const peers = new Set(hosts.map(h => h.peer).filter(p => p !== host.peer))
      const records = new Records({
        authority: host.authority,
        control,
        peers: () => [...peers],
        clock: systemClock,
        random: createRng(`${seed}/${host.peer}`)
      })
      t.teardown(() => records.stop())
      return { host, records, peers }
    })
  )
}

t.test('a record and its next version reach every node', async t => {
  const all = await sides(t, 3)
  const seen: string[] = []
  all[2]!.records.on('motto', r => seen.push(read(r.payload)!))
  all[0]!.records.put('motto', 'today', text('one'))
  await until(() => all.every(s => read(s.records.get('motto', 'today')?.payload) === 'one'), 'all have the first version')
  all[1]!.records.put('motto', 'today', text('two'))
  await until(() => all.every(s => read(s.records.get('motto', 'today')?.payload) === 'two'), 'all have the second version')
  t.same(seen, ['one', 'two'])
  t.equal(all[2]!.records.get('motto', 'today')!.author, all[1]!.host.peer)
  t.same(all[2]!.records.list('motto').length, 1)
})

t.test('a stored record keeps no larger buffer in memory', async t => {
  const all = await sides(t, 2)
  all[0]!.records.put('motto', 'today', Buffer.alloc(10_000).subarray(0, 3))
  await until(() => all.every(s => s.records.get('motto', 'today') !== undefined), 'all have the record')
  for (const { records } of all) t.equal(records.get('motto', 'today')!.payload.buffer.byteLength, 3)
})

t.test('nodes that were disconnected exchange their missing records when they synchronize', async t => {
  const [a, b] = (await sides(t, 2)) as [Side, Side]
  a.peers.clear()
  b.peers.clear()
  for (let i = 0; i < 300; i++) {
    a.records.put('a', `k${i}`, text(`a${i}`))
    b.records.put('b', `k${i}`, text(`b${i}`))
  }
  a.records.put('both', 'x', text('old'))
  await until(() => Date.now() > a.records.get('both', 'x')!.sequence, 'the clock has moved on')
  b.records.put('both', 'x', text('new'))
  t.equal(b.records.list('a').length, 0)
  await a.records.compare(b.host.peer)
  await until(() => b.records.list('a').length === 300 && a.records.list('b').length === 300, 'both have all')
  await until(() => read(a.records.get('both', 'x')?.payload) === 'new', 'the later version has won')
  t.equal(read(b.records.get('both', 'x')?.payload), 'new')
})

t.test('periodic synchronization spreads a record without any push', async t => {
  const all = await sides(t, 3)
  const [a, b, c] = all as [Side, Side, Side]
  a.peers.clear()
  a.records.put('quiet', 'x', text('1'))
  b.peers.clear()
  b.peers.add(a.host.peer)
  c.peers.clear()
  c.peers.add(b.host.peer)
  await until(() => c.records.get('quiet', 'x') !== undefined, 'it came from a through b to c')
  t.pass()
})

t.test('many large records are synchronized in several messages', async t => {
  const [a, b] = (await sides(t, 2)) as [Side, Side]
  a.peers.clear()
  b.peers.clear()
  for (let i = 0; i < 120; i++) a.records.put('large', `k${i}`, new Uint8Array(60_000).fill(i))
  await b.records.compare(a.host.peer)
  await until(() => b.records.list('large').length === 120, 'all are here')
  t.equal(b.records.get('large', 'k7')!.payload[59_999], 7)
})

t.test("a node cannot write another node's records", async t => {
  const [a, b] = (await sides(t, 2)) as [Side, Side]
  for (const { records } of [a, b]) {
    records.define('capabilities', { owner: 'self' })
    records.define('job', { owner: 'first' })
  }
  t.match(await failure((async () => a.records.put('capabilities', b.host.peer, text('x')))()), { name: 'InvalidParametersError' })
  a.records.put('job', 'j', text('mine'))
  await until(() => b.records.get('job', 'j') !== undefined, 'the job is known')
  t.match(await failure((async () => b.records.put('job', 'j', text('no, mine')))()), {
    name: 'InvalidParametersError',
    message: /belongs to/
  })
  t.match(await failure((async () => a.records.put('job', 'big', new Uint8Array(70_000)))()), { name: 'TooLargeError' })
})

t.test('forged, foreign and malformed records change nothing', async t => {
  const [a, b] = (await sides(t, 2)) as [Side, Side]
  const real = a.records.put('k', 'real', text('real'))
  const stranger = newAuthority()
  const forged = [
    { ...real, key: 'forged', signature: new Uint8Array(64), certificate: a.host.authority.chain()!.bytes },
    { ...real, author: stranger.identity.peer, signature: stranger.identity.sign(new Uint8Array(1)), certificate: stranger.chain()!.bytes },
    { ...real, author: 'x'.repeat(10_000), signature: new Uint8Array(0), certificate: new Uint8Array(0) },
    { ...real, sequence: Number.MAX_SAFE_INTEGER, signature: new Uint8Array(64), certificate: a.host.authority.chain()!.bytes }
  ]
  const stream = await a.host.openStream(b.host.peer, '/gradmesh/records/1.0.0')
  const { encodeFrame } = await import('../control/fixtures.ts')
  for (const record of forged) stream.send(encodeFrame(Message.encode({ records: [record as Wire] })))
  stream.send(encodeFrame(new Uint8Array(1000).fill(0xff)))
  a.records.put('k', 'after', text('after'))
  await until(() => b.records.get('k', 'after') !== undefined, 'an honest one still comes through')
  t.same(
    b.records
      .list('k')
      .map(r => r.key)
      .sort(),
    ['after', 'real']
  )
})

t.test('a record expires on every node', async t => {
  const [a, b] = (await sides(t, 2)) as [Side, Side]
  a.records.put('short', 'x', text('1'), { ttl: 1500 })
  await until(() => b.records.get('short', 'x') !== undefined || a.records.get('short', 'x') === undefined, 'it is spread')
  await until(() => a.records.get('short', 'x') === undefined && b.records.get('short', 'x') === undefined, 'it is gone')
  t.same(b.records.list('short'), [])
})

t.test('durable records and records of persistent kinds survive a restart', async t => {
  const authority = newAuthority()
  const directory = folder(t)
  const one = await host(t, authority)
  const control = await createControl({ host: one })
  const open = () => {
    const state = openState(directory)
    const records = new Records({
      authority,
      control,
      peers: () => [],
      clock: systemClock,
      random: createRng(1),
      kv: state.kv('records')
    })
    records.define('kept', { owner: 'any', kept: true })
    return {
      records,
      close() {
        records.stop()
        state.close()
      }
    }
  }
  const first = open()
  first.records.put('a', 'durable', text('1'), { durable: true })
  first.records.put('a', 'volatile', text('1'))
  first.records.put('a', 'short', text('1'), { durable: true, ttl: 1 })
  first.records.put('kept', 'x', text('1'))
  first.close()
  const second = open()
  t.equal(read(second.records.get('a', 'durable')?.payload), '1')
  t.equal(second.records.get('a', 'volatile'), undefined)
  t.equal(read(second.records.get('kept', 'x')?.payload), '1')
  const again = second.records.put('a', 'durable', text('2'), { durable: true })
  t.ok(again.sequence > 0)
  second.close()
  const third = open()
  t.equal(read(third.records.get('a', 'durable')?.payload), '2')
  third.close()
})

t.test('the records of a full store survive a restart, whatever their kind, until their author is no longer a member', async t => {
  const authority = newAuthority()
  const state = openState(folder(t))
  t.teardown(() => state.close())
  const kv = state.kv('records')
  const control = { onNotify: () => () => {}, handle: () => () => {}, notify: () => {} } as unknown as Control
  const open = () => {
    const records = new Records({ authority, control, peers: () => [], clock: systemClock, random: createRng(1), kv, maxRecords: 2 })
    t.teardown(() => records.stop())
    return records
  }
  const first = open()
  first.define('job', { owner: 'first', kept: true })
  first.define('revocation', { owner: 'any', kept: true, room: 2 })
  for (const key of ['1', '2']) first.put('job', key, text('x'))
  t.throws(() => first.put('job', '3', text('x')), { name: 'OverloadedError' })
  first.put('revocation', 'x', text('x'))
  first.stop()
  const second = open()
  t.ok(second.get('revocation', 'x'))
  t.equal(kv.entries().length, 3)
  second.forgetAuthor(authority.identity.peer)
  t.same(kv.entries(), [])
})

t.test('a node with a full disk still receives and writes records, and reports those that it cannot persist', async t => {
  const [a, b] = await pair(t)
  const logger = recorder()
  const full = () => {
    throw new Error('database or disk is full')
  }
  const kv = { entries: () => [], put: full, delete: full } as unknown as KeyValue
  let now = Date.now()
  const open = async (host: Host, peer: string, rest: Partial<RecordsInit>) => {
    const control = await createControl({ host })
    const init = { authority: host.authority, control, peers: () => [peer], clock: systemClock, random: createRng(1), ...rest }
    const records = new Records(init)
    records.define('kept', { owner: 'any', kept: true })
    t.teardown(() => records.stop())
    return records
  }
  const records = await open(a, b.peer, { kv, logger, wallClock: () => now })
  const others = await open(b, a.peer, {})
  const told: string[] = []
  records.on('kept', record => told.push(record.key))
  others.put('kept', 'theirs', text('1'))
  await until(() => told.includes('theirs'), 'its listeners are notified')
  records.put('kept', 'own', text('1'))
  await until(() => others.get('kept', 'own') !== undefined, 'the others know what it wrote')
  t.same(told, ['theirs', 'own'])
  t.same(
    logger.lines,
    ['theirs', 'own'].map(key => `error record kept/${key} cannot be written to the state folder: database or disk is full`)
  )
  now += 2 * 86_400_000
  await until(() => logger.lines.length === 4, 'expired records cannot be deleted, and the node keeps running')
})
