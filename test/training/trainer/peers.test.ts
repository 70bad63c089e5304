import t from 'tap'
import { AdmissionError, orAborted, silentLogger, UnreachableError } from '../../../common/index.ts'
import type { BulkEndpoint } from '../../../mesh/bulk/index.ts'
import { DialQueue } from '../../../training/trainer/network/dial-queue.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import { ManualClock } from '../../manual-clock.ts'

t.test('the reason why a peer is unreachable is remembered while it is in the group', async t => {
  const signal = new AbortController()
  const endpoint = {
    onChannel() {},
    allow() {},
    channel: () => undefined,
    connect: async () => {
      setImmediate(() => signal.abort())
      throw new AdmissionError('the certificate of a is from 1 hour in the future')
    }
  } as unknown as BulkEndpoint
  const peers = new Peers(endpoint, 'b', silentLogger)
  await t.rejects(peers.connect([{ trainer: 'a', endpoints: [] }], signal.signal))
  t.match(peers.problem('a'), /in the future/)
  peers.allow(['c'])
  t.equal(peers.problem('a'), undefined)
})

t.test('connecting stops waiting for a peer that is no longer allowed, and still waits for the others', async t => {
  const open = new Set<string>()
  const slow = Promise.withResolvers<void>()
  const endpoint = {
    onChannel() {},
    allow() {},
    channel: (peer: string) => (open.has(peer) ? {} : undefined),
    async connect(peer: string, _: string[], { signal }: { signal: AbortSignal }) {
      if (peer === 'crashed') throw new UnreachableError('connection refused')
      await orAborted(peer === 'silent' ? new Promise(() => {}) : slow.promise, 'connecting', signal)
      open.add(peer)
    }
  } as unknown as BulkEndpoint
  const peers = new Peers(endpoint, 'self', silentLogger)
  const ended = new AbortController()
  t.teardown(() => ended.abort())
  const trainers = ['crashed', 'silent', 'slow']
  const addresses = trainers.map(trainer => ({ trainer, endpoints: [] }))
  let connected = false
  peers.allow(trainers)
  void peers.connect(addresses, ended.signal).then(() => {
    connected = true
  })
  await new Promise(setImmediate)
  peers.allow(['slow'])
  await new Promise(setImmediate)
  t.notOk(connected)
  slow.resolve()
  await new Promise(setImmediate)
  t.ok(connected)
  t.same([...open], ['slow'])
})

t.test('when 100 trainers dial each other, each gets 16 dials at a time, and silent peers hold up nobody', async t => {
  const clock = new ManualClock()
  const trainers = Array.from({ length: 100 }, (_, i) => `t${i}`)
  const dials = new Map<string, number>()
  for (const self of trainers) {
    const queue = new DialQueue(self, clock)
    for (const peer of trainers.filter(peer => peer !== self))
      void queue.run(peer, () => new Promise(() => dials.set(peer, (dials.get(peer) ?? 0) + 1)))
  }
  for (const expected of [16, 32, 48, 64, 80, 96, 99]) {
    await new Promise(setImmediate)
    t.same([dials.size, ...new Set(dials.values())], [100, expected])
    await clock.advance(500)
  }
})

t.test('an overloaded machine makes fewer dials at once, and gives each a longer turn', async t => {
  const clock = new ManualClock()
  const queue = new DialQueue('self', clock, () => 8)
  let dials = 0
  for (let i = 0; i < 31; i++) void queue.run(`t${i}`, () => new Promise(() => dials++))
  for (const expected of [2, 2, 4]) {
    await new Promise(setImmediate)
    t.equal(dials, expected)
    await clock.advance(2000)
  }
})
