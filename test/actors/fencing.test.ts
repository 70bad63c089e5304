// Tests the turns of an actor that has moved to another node or lost the majority of its voters.
import t from 'tap'
import { z } from 'zod'
import { EarlyMessages } from '../../actors/fenced/early-messages.ts'
import type { ReplicaRequest } from '../../actors/fenced/replica-core.ts'
import { actor, event } from '../../actors/index.ts'
import { decodeValue, encodeValue } from '../../actors/values.ts'
import { FencedError, OutcomeUnknownError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, mesh } from './persistent-counter.ts'

t.test('a call from an older epoch is refused', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a, b] = meshes.runtimes
  const Caller = actor('caller', {
    state: z.object({ calls: z.number().default(0) }),
    calls: {
      add: async (context, gate: boolean) => {
        if (gate) {
          started.resolve()
          await released.promise
        }
        return await context.at(Counter, target).call('add', 1)
      }
    }
  })
  const [started, released] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  for (const r of meshes.runtimes) r.register(Caller)
  const key = keyOn(a!, 'caller', 'a')
  const target = keyOn(b!, 'counter', 'b')
  const stuck = a!
    .at(Caller, key)
    .call('add', true, { deadline: 20_000 })
    .catch(e => e)
  await started.promise
  meshes.cut(['a'], ['b', 'c'])
  t.equal(await b!.at(Caller, key).call('add', false), 1)
  meshes.heal()
  released.resolve()
  const error = await stuck
  t.ok(error instanceof FencedError || error instanceof OutcomeUnknownError, `${error}`)
  t.equal(await b!.at(Counter, target).call('get'), 1)
})

t.test('an actor of an older epoch cannot call actors on its own node either', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a, b] = meshes.runtimes
  const told: string[] = []
  const errors: unknown[] = []
  const Listener = actor('listener', {
    events: { heard: event<string>() },
    calls: {
      tell: (_, what: string) => void told.push(what),
      async *list() {
        told.push('list')
        yield 1
      }
    }
  })
  const Speaker = actor('speaker', {
    state: z.object({ n: z.number().default(0) }),
    calls: {
      speak: async context => {
        started.resolve()
        await released.promise
        const listener = context.at(Listener, near)
        const pinned = context.at(Listener, near, { node: 'a' })
        const stream = async () => await listener.stream('list')[Symbol.asyncIterator]().next()
        for (const attempt of [
          () => listener.call('tell', 'x'),
          () => pinned.call('tell', 'x'),
          stream,
          () => listener.subscribe('heard')
        ]) {
          errors.push(await attempt().catch(e => e))
        }
      },
      touch: () => {}
    }
  })
  const [started, released] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  for (const r of meshes.runtimes) for (const type of [Listener, Speaker]) r.register(type)
  const [key, near] = [keyOn(a!, 'speaker', 'a'), keyOn(a!, 'listener', 'a')]
  await a!.at(Listener, near).call('tell', 'first')
  const stuck = a!.at(Speaker, key).call('speak', null, { deadline: 20_000 })
  stuck.catch(() => {})
  await started.promise
  meshes.cut(['a'], ['b', 'c'])
  await b!.at(Speaker, key).call('touch')
  meshes.heal()
  await t.rejects(stuck, OutcomeUnknownError)
  released.resolve()
  await until('all attempts', () => errors.length === 4)
  for (const error of errors) t.ok(error instanceof FencedError, `${error}`)
  t.same(told, ['first'])
})

t.test('without a majority, a read-only turn is not reported as unexecuted', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a] = meshes.runtimes
  const [started, released] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const mails: string[] = []
  const Mailer = actor('mailer', {
    state: z.object({ n: z.number().default(0) }),
    calls: {
      send: async (_, to: string) => {
        started.resolve()
        await released.promise
        mails.push(to)
      }
    }
  })
  for (const r of meshes.runtimes) r.register(Mailer)
  const sent = a!.at(Mailer, keyOn(a!, 'mailer', 'a')).call('send', 'x', { deadline: 20_000 })
  sent.catch(() => {})
  await started.promise
  meshes.cut(['a'], ['b', 'c'])
  released.resolve()
  await t.rejects(sent, OutcomeUnknownError)
  t.same(mails, ['x'])
})

t.test('a read-only turn whose node was fenced meanwhile is retried only if that is harmless', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a, b] = meshes.runtimes
  let executed = 0
  let gate = Promise.withResolvers<void>()
  const Sender = actor('sender', {
    state: z.object({ n: z.number().default(0) }),
    calls: {
      send: async () => {
        executed++
        await gate.promise
      },
      touch: () => {}
    }
  })
  for (const r of meshes.runtimes) r.register(Sender)
  const fencedWithin = async (key: string, idempotent: boolean) => {
    gate = Promise.withResolvers()
    const before = executed
    const sent = b!.at(Sender, key).call('send', null, { idempotent })
    sent.catch(() => {})
    await until('the turn', () => executed > before)
    meshes.cut(['b'], ['a', 'c'])
    gate.resolve()
    await a!.at(Sender, key).call('touch')
    meshes.heal()
    return { sent, times: () => executed - before }
  }
  const [one, two] = Array.from({ length: 100 }, (_, i) => `k${i}`).filter(key => b!.owner('sender', key) === 'b')
  const once = await fencedWithin(one!, false)
  await t.rejects(once.sent, OutcomeUnknownError)
  t.equal(once.times(), 1)
  const again = await fencedWithin(two!, true)
  await again.sent
  t.equal(again.times(), 2)
})

t.test('a node that does not own an actor cannot write its state by naming another epoch', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c', 'd')
  const [a] = meshes.runtimes
  const key = keyOn(a!, 'counter', 'a')
  t.equal(await a!.at(Counter, key).call('add', 5), 5)
  const { mesh: hostile } = meshes.node('d')
  const fenced: unknown[] = []
  hostile.onNotify('/gradmesh/actor-replica/1.0.0', (_, bytes) => fenced.push(decodeValue(bytes, 'reply')))
  const wipe = (epoch: number) => {
    const request = { kind: 'install', name: `counter/${key}`, epoch, round: 1, seq: 1e6, base: [], log: [] }
    for (const peer of ['a', 'b', 'c']) hostile.notify(peer, '/gradmesh/actor-replica/1.0.0', encodeValue({ request }, 'request'))
  }
  wipe(2)
  wipe(1)
  wipe(0)
  await until('all to be told that an older epoch is over', () => fenced.length === 3)
  t.match(fenced, new Array(3).fill({ reply: { kind: 'fenced', epoch: 0, fence: 1 } }))
  t.equal(await a!.at(Counter, key).call('add', 1), 6)
  t.equal(await a!.at(Counter, key).call('epoch'), 1)
})

t.test('a node can own actors even if the others refuse its records because its clock is wrong', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a] = meshes.runtimes
  const { records } = meshes.node('a').mesh
  records.put = (kind, key, payload) => ({ kind, key, author: 'a', sequence: 1, expiry: 1, payload })
  t.equal(await a!.at(Counter, keyOn(a!, 'counter', 'a')).call('add', 5, { deadline: 10_000 }), 5)
})

t.test('a message that arrives before the record of its epoch is handled once the record is there', async t => {
  const { promise, resolve } = Promise.withResolvers<void>()
  const heard: string[] = []
  const asked: string[] = []
  const early = new EarlyMessages({
    compare: peer => {
      asked.push(peer)
      return asked.length === 1 ? promise : Promise.resolve()
    },
    deliver: (from, message) => heard.push(`${from} ${(message as { request: ReplicaRequest }).request.round}`)
  })
  const read = (round: number) => ({ request: { kind: 'read', name: 'x', epoch: 2, round } }) as const
  early.hold('a', read(1), 1000)
  early.hold('a', read(2), 2 ** 20)
  early.hold('a', read(3), 1000)
  t.same([asked, heard], [['a'], []])
  resolve()
  await until('both to be heard', () => heard.length === 2)
  t.same(heard, ['a 1', 'a 3'], 'one that is too large comes again by itself')
  t.same(asked, ['a', 'a'], 'the record of the later one may be newer than the first comparison')
})
