import { randomUUID } from 'node:crypto'
import t from 'tap'
import { z } from 'zod'
import { actor } from '../../actors/index.ts'
import { encodeValue } from '../../actors/values.ts'
import {
  ActorError,
  InvalidParametersError,
  NoQuorumError,
  NotFoundError,
  OutcomeUnknownError,
  silentLogger,
  VersionError
} from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, looping, mesh } from './persistent-counter.ts'

t.test('the state of a fenced actor survives the failure of its node and of the next one', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c', 'd', 'e')
  const [a] = meshes.runtimes
  const key = keyOn(a!, 'counter', 'b')
  const counter = a!.at(Counter, key)
  for (let i = 1; i <= 300; i++) t.equal(await counter.call('add', 1), i)
  await t.rejects(counter.call('fail'), /no/)
  t.equal(await counter.call('get'), 300, 'what a failed turn changed is undone')
  meshes.kill('b')
  t.equal(await counter.call('add', 1), 301)
  t.equal(await counter.call('epoch'), 2)
  const next = a!.owner('counter', key)
  t.not(next, 'b')
  if (next !== 'a') {
    meshes.kill(next)
    t.equal(await counter.call('add', 1), 302)
  }
})

t.test('actors are recovered after the whole mesh restarts', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const counter = () => meshes.node('a').runtime.at(Counter, 'x')
  t.equal(await counter().call('add', 5), 5)
  for (const peer of ['a', 'b', 'c']) meshes.kill(peer)
  for (const peer of ['a', 'b', 'c']) await meshes.restart(peer)
  for (const r of meshes.runtimes) r.register(Counter)
  t.equal(await counter().call('add', 1), 6)
})

t.test('a minority stops its fenced actors, the majority continues, and no acknowledged write is lost', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a, b] = meshes.runtimes
  const key = keyOn(a!, 'counter', 'a')
  t.equal(await a!.at(Counter, key).call('add', 1), 1)
  meshes.cut(['a'], ['b', 'c'])
  const lonely = a!.at(Counter, key).call('add', 10, { deadline: 20_000 })
  const streamed = a!.at(Counter, key).stream('grow')[Symbol.asyncIterator]().next()
  streamed.catch(() => {})
  t.equal(await b!.at(Counter, key).call('add', 100), 101)
  await t.rejects(streamed, OutcomeUnknownError, 'no item leaves that rests on it')
  const error = await lonely.catch(e => e)
  t.ok(error instanceof OutcomeUnknownError, `${error}`)
  await t.rejects(a!.at(Counter, key).call('get', null, { deadline: 20_000 }), NoQuorumError)
  meshes.heal()
  t.equal(await a!.at(Counter, key).call('get'), 101, 'the change without a majority is gone')
})

t.test('a node that claims an actor while it is cut off, and wins when the partition heals, keeps the other voters', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a, b] = meshes.runtimes
  const key = keyOn(a!, 'counter', 'b')
  t.equal(await b!.at(Counter, key).call('add', 1), 1)
  meshes.cut(['a'], ['b', 'c'])
  const claiming = a!.at(Counter, key).call('add', 1)
  await until('the claim to begin', () => a!.isActive(Counter, key))
  meshes.heal()
  t.equal(await claiming, 2)
  t.same(a!.voters({ actor: 'counter', key }), ['a', 'b', 'c'])
  meshes.kill('a')
  t.equal(await b!.at(Counter, key).call('get'), 2, 'the acknowledged change survives the loss of that node')
})

t.test('a loop resumes when its node restarts, and when its voters are reachable again', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  let begun = 0
  const Looping = looping(() => begun++)
  for (const r of meshes.runtimes) r.register(Looping)
  const key = keyOn(meshes.node('a').runtime, 'looping', 'a')
  t.equal(await meshes.node('a').runtime.at(Looping, key).call('get'), 0)
  for (const peer of ['a', 'b', 'c']) meshes.kill(peer)
  for (const peer of ['a', 'b', 'c']) await meshes.restart(peer)
  for (const r of meshes.runtimes) r.register(Looping)
  await until('the loop to resume without a call', () => begun === 2)
  const owner = ['a', 'b', 'c'].find(peer => meshes.node(peer).runtime.isActive(Looping, key))!
  for (const peer of ['a', 'b', 'c']) if (peer !== owner) meshes.kill(peer)
  await until('its end without a majority', () => !meshes.node(owner).runtime.isActive(Looping, key))
  for (const peer of ['a', 'b', 'c']) if (peer !== owner) (await meshes.restart(peer)).runtime.register(Looping)
  await until('the loop to resume again', () => begun === 3)
})

t.test('a loop that failed too often is retried later, even without calls', async t => {
  for (const identity of ['fenced', 'soft'] as const) {
    const meshes = await Meshes.of(t, ['a'])
    const { runtime } = meshes.node('a')
    let begun = 0
    const Failing = actor('failing', {
      identity,
      calls: { get: () => begun },
      restart: { intensity: 1, window: 300, backoff: 1 },
      run: async ({ signal }) => {
        if (++begun <= 4) throw new Error('what it needs is away')
        await new Promise(resolve => signal.addEventListener('abort', resolve))
      }
    })
    runtime.register(Failing)
    await runtime
      .at(Failing, 'f')
      .call('get')
      .catch(() => {})
    await until('its fifth life', () => begun === 5)
    t.ok(runtime.isActive(Failing, 'f'), identity)
  }
})

t.test('timers fire after their node died, and wake the actor for it', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const [a] = meshes.runtimes
  const key = keyOn(a!, 'counter', 'b')
  await a!.at(Counter, key).call('soon', 300)
  meshes.kill('b')
  await until('the timer', async () => (await a!.at(Counter, key).call('get')) >= 100)
})

t.test('a node that comes back wakes actors whose timers were due meanwhile', async t => {
  const meshes = await mesh(t, 'a')
  await meshes.node('a').runtime.at(Counter, 'x').call('soon', 100)
  const due = Date.now() + 100
  meshes.kill('a')
  await until('the timer to be due', () => Date.now() > due)
  const warnings: string[] = []
  const { runtime } = await meshes.restart('a', { logger: { ...silentLogger, warn: text => warnings.push(text) } })
  runtime.register(Counter)
  await until('the timer', async () => (await runtime.at(Counter, 'x').call('get')) >= 100)
  t.same(warnings, [])
})

t.test('an older state version is migrated, and a newer one is refused', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const define = (version: number, migrate = true) =>
    actor('doc', {
      state: {
        schema: z.object({ words: z.array(z.string()) }),
        version,
        initial: () => ({ words: [] as string[] }),
        migrations: migrate ? { 1: (old: { text: string }) => ({ words: old.text.split(' ') }) } : {}
      },
      calls: { words: ({ state }) => state.words, push: ({ state }, word: string) => state.words.push(word) }
    })
  const Old = actor('doc', {
    state: { schema: z.object({ text: z.string() }), initial: () => ({ text: '' }) },
    calls: {
      write: ({ state }, text: string) => {
        state.text = text
      }
    }
  })
  for (const r of meshes.runtimes) r.register(Old)
  await meshes.node('a').runtime.at(Old, 'x').call('write', 'to be')
  const upgrade = async (type: ReturnType<typeof define>) => {
    for (const peer of ['a', 'b', 'c']) meshes.kill(peer)
    for (const peer of ['a', 'b', 'c']) await meshes.restart(peer)
    for (const r of meshes.runtimes) r.register(type)
    return meshes.node('a').runtime.at(type, 'x')
  }
  await t.rejects((await upgrade(define(2, false))).call('words'), VersionError)
  const newer = await upgrade(define(2))
  t.same(await newer.call('words'), ['to', 'be'])
  t.equal(await newer.call('push', 'or'), 3)
  await t.rejects((await upgrade(define(1))).call('words'), VersionError, 'what is newer is not read')
})

t.test('initial and migrated states are persisted even if no turn changes them', async t => {
  const meshes = await Meshes.of(t, ['a'])
  const { runtime } = meshes.node('a')
  const id = z.object({ id: z.string().default(() => randomUUID()) })
  const get = ({ state }: { state: { id: string } }) => state.id
  const Named = actor('named', { state: id, calls: { get } })
  runtime.register(Named)
  const named = runtime.at(Named, 'x')
  const first = await named.call('get')
  await runtime.deactivate(Named, 'x')
  t.equal(await named.call('get'), first)
  const Renamed = actor('named', { state: { schema: id, version: 2, migrations: { 1: () => ({}) } }, calls: { get } })
  meshes.kill('a')
  const again = (await meshes.restart('a')).runtime
  again.register(Renamed)
  const second = await again.at(Renamed, 'x').call('get')
  t.not(second, first)
  await again.deactivate(Renamed, 'x')
  t.equal(await again.at(Renamed, 'x').call('get'), second)
})

t.test('without a majority of its voters, an actor can only be recovered by force, which reports what it found', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c', 'd', 'e')
  const [a] = meshes.runtimes
  const counter = a!.at(Counter, keyOn(a!, 'counter', 'a'))
  t.equal(await counter.call('add', 7), 7)
  const never = a!.at(Counter, 'never')
  await t.rejects(a!.recover(never, { force: true }), NotFoundError, 'what never was')
  await t.rejects(a!.recover(counter, { force: true }), InvalidParametersError, 'as long as it is not needed')
  const voters = a!.voters(counter)
  t.equal(voters.length, 3)
  const others = voters.filter(v => v !== 'a')
  for (const v of others.slice(0, 2)) meshes.kill(v)
  await t.rejects(counter.call('get', null, { deadline: 30_000, idempotent: true }), {
    name: NoQuorumError.name,
    message: /no quorum.*mesh recover counter\//
  })
  await t.rejects(
    a!.recover(counter, { force: false }),
    { name: 'InvalidParametersError', message: new RegExp(others[1]!) },
    'not by itself'
  )
  const found = await a!.recover(counter, { force: true })
  t.match(found.from, { seq: 1 })
  t.same([...found.missing].sort(), others.slice(0, 2).sort())
  t.equal(await counter.call('get'), 7)
})

t.test("an erased actor starts over, and no longer counts towards the mesh's fenced actors", async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, 'x')
  await counter.call('add', 5)
  await counter.call('soon', 3_600_000)
  await t.rejects(counter.call('fail_to_end'), ActorError, 'its turn was undone')
  t.equal(await counter.call('get'), 5)
  const after = [counter.call('end'), counter.call('add', 1)]
  t.equal(await after[1], 1, 'also for who waited')
  t.equal(await counter.call('epoch'), 2)
  await counter.call('end')
  const erased = () => meshes.runtimes.every(r => !r.isActive(Counter, 'x'))
  await until('its end', erased)
  const stores = ['a', 'b', 'c'].map(peer => meshes.node(peer).store)
  const kept = () => stores.flatMap(store => store.entries()).filter(([key]) => key.endsWith('/counter/x'))
  await until('the last word', () => meshes.runtimes.every(r => r.voters(counter).length === 0))
  const record = meshes.expire('actor-epoch', 'counter/x')
  t.ok(record!.expiry < Date.now() + 8 * 86_400_000, 'which runs out soon')
  await until('all to forget it', () => kept().length === 0)
  t.equal(await counter.call('add', 2), 2)
  t.equal(await counter.call('epoch'), 1)
})

t.test('erasing an actor ends its streams, and a loop can erase its own actor', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const { runtime } = meshes.node('a')
  const Ending = actor('ending', {
    state: z.object({ n: z.number().default(0) }),
    calls: {
      async *last(context) {
        context.erase()
        for (let i = 0; i < 3; i++) yield i
      }
    }
  })
  const Looping = actor('looping', {
    state: z.object({ n: z.number().default(0) }),
    calls: { go: ({ key }) => key },
    run: async context => {
      for await (const message of context.inbox) {
        await message.handle()
        return context.erase()
      }
    }
  })
  for (const r of meshes.runtimes) {
    r.register(Ending)
    r.register(Looping)
  }
  const items: number[] = []
  for await (const item of runtime.at(Ending, 'x').stream('last')) items.push(item)
  t.same(items, [0, 1, 2])
  await runtime.at(Looping, 'x').call('go')
  const loop = runtime.at(Looping, 'y')
  for (const target of [loop, { actor: 'ending', key: 'y' }]) await runtime.administration.erase(target)
  await until('their ends, when others erase them', () => [loop, { actor: 'ending', key: 'y' }].every(a => runtime.voters(a).length === 0))
  for (const actor of ['ending', 'looping']) await until(`the end of ${actor}`, () => runtime.voters({ actor, key: 'x' }).length === 0)
})

t.test('messages with an incomplete replica do not crash a node', async t => {
  const meshes = await mesh(t, 'a', 'b')
  const held = { epoch: 1, seq: 0 }
  const requests: Record<string, unknown>[] = [
    { kind: 'install', base: [], seq: 0, log: [] },
    { kind: 'copy', base: [], held, log: [] },
    { kind: 'append', after: held, entries: [] }
  ]
  for (const request of requests) {
    for (const missing of Object.keys(request)) {
      const rest = Object.fromEntries(Object.entries(request).filter(([name]) => name !== missing))
      const message = encodeValue({ request: { name: `counter/${missing}`, epoch: 1, round: 1, ...rest } }, 'message')
      meshes.node('b').mesh.notify('a', '/gradmesh/actor-replica/1.0.0', message)
    }
  }
  t.equal(await meshes.node('a').runtime.at(Counter, 'x').call('add', 1), 1)
})
