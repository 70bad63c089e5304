import t from 'tap'
import { z } from 'zod'
import { actor, event, type Identity } from '../../actors/index.ts'
import { AbortedError, ActorError, DeadlineError, DeadlockError, NotFoundError, OutcomeUnknownError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'

const count = z.object({ n: z.number().default(0) })
const identities: Identity[] = ['soft', 'fenced']

async function node(t: Parameters<typeof Meshes.of>[0]) {
  return (await Meshes.of(t, ['a'])).node('a').runtime
}

t.test('a turn lasts until its handler ends, even if no caller waits, and the actor stops and restarts only after that', async t => {
  const a = await node(t)
  for (const identity of identities) {
    const log: string[] = []
    const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const Slow = actor(`slow-${identity}`, {
      identity,
      state: count,
      calls: {
        slow: async ({ state }) => {
          log.push('slow begins')
          begun.resolve()
          await gate.promise
          state.n = 5
          log.push('slow ends')
        },
        quick: ({ state }) => {
          log.push('quick')
          return state.n
        }
      }
    })
    a.register(Slow)
    const caller = new AbortController()
    const slow = a.at(Slow, 'x').call('slow', null, { signal: caller.signal })
    await begun.promise
    caller.abort()
    await t.rejects(slow, AbortedError)
    const ended = a.deactivate(Slow, 'x')
    const quick = a.at(Slow, 'x').call('quick')
    setImmediate(() => gate.resolve())
    t.equal(await quick, 5, identity)
    await ended
    t.same(log, ['slow begins', 'slow ends', 'quick'])
  }
})

t.test("a failed turn changes, schedules and emits nothing, and restores the previous turn's state", async t => {
  const a = await node(t)
  for (const identity of identities) {
    const Failing = actor(`failing-${identity}`, {
      identity,
      state: count,
      events: { said: event<string>() },
      calls: {
        add: ({ state }) => ++state.n,
        say: context => context.emit('said', 'after'),
        fail: (context, how: string) => {
          context.state.n += 100
          context.schedule('late', { after: 0, call: 'add' })
          context.emit('said', how)
          if (how === 'throw') throw new RangeError('no')
          return () => how
        }
      }
    })
    a.register(Failing)
    const failing = a.at(Failing, 'x')
    const said = (await failing.subscribe('said'))[Symbol.asyncIterator]()
    t.equal(await failing.call('add'), 1)
    await t.rejects(failing.call('fail', 'throw'), ActorError)
    await t.rejects(failing.call('fail', 'answer'), { name: 'ActorError', message: /result of .*fail is not serializable/ })
    await failing.call('say')
    t.equal((await said.next()).value, 'after')
    await said.return?.()
    await a.deactivate(Failing, 'x')
    t.equal(await failing.call('add'), 2, identity)
  }
})

t.test('a stream is a turn: its changes are persisted with each item, and its calls belong to the call chain', async t => {
  const a = await node(t)
  const Source = actor('source', {
    state: count,
    calls: {
      async *some({ state }) {
        yield ++state.n
        state.n += 100
        throw new RangeError('no')
      },
      async *own(context): AsyncGenerator<number> {
        yield await context.at(Source, context.key).call('get')
      },
      get: ({ state }): number => state.n
    }
  })
  a.register(Source)
  const source = a.at(Source, 'x')
  const items = source.stream('some')[Symbol.asyncIterator]()
  t.same(await items.next(), { done: false, value: 1 })
  await t.rejects(items.next(), ActorError)
  t.equal(await source.call('get'), 1)
  await t.rejects(source.stream('own')[Symbol.asyncIterator]().next(), DeadlockError)
})

t.test('a call back to an actor whose turn has ended is accepted', async t => {
  const a = await node(t)
  const [over, back] = [Promise.withResolvers<void>(), Promise.withResolvers<unknown>()]
  const One = actor('one', {
    calls: {
      start: context => {
        context.at(Other, 'x').call('work').catch(back.reject)
      },
      done: () => 'done'
    }
  })
  const Other = actor('other', {
    calls: {
      work: async (context): Promise<void> => {
        await over.promise
        back.resolve(await context.at(One, 'x').call('done'))
      }
    }
  })
  a.register(One)
  a.register(Other)
  await a.at(One, 'x').call('start')
  over.resolve()
  t.equal(await back.promise, 'done')
})

t.test('changes that a loop makes between messages are persisted when the actor stops for any reason', async t => {
  const a = await node(t)
  const Loop = actor('loop', {
    state: count,
    calls: { get: ({ state }) => state.n, fail: () => Promise.reject(new RangeError('no')), leave: ({ state }) => state.n },
    async run({ state, inbox }) {
      for await (const message of inbox) {
        await message.handle()
        state.n += 10
        if (message.method === 'leave') return
      }
      state.n += 1
    }
  })
  a.register(Loop)
  const loop = a.at(Loop, 'x')
  t.equal(await loop.call('get'), 0)
  await t.rejects(loop.call('fail'), ActorError)
  t.equal(await loop.call('get'), 20, 'also after a turn that failed')
  await a.deactivate(Loop, 'x')
  t.equal(await loop.call('leave'), 31)
  await until('the loop to end', () => !a.isActive(Loop, 'x'))
  t.equal(await loop.call('get'), 41)
})

t.test('a loop can take several messages before it handles them, and can leave some unhandled', async t => {
  const a = await node(t)
  const log: string[] = []
  const Batch = actor('batch', {
    calls: {
      put: async (_, name: string) => {
        log.push(`${name} begins`)
        await new Promise(resolve => setImmediate(resolve))
        log.push(`${name} ends`)
        return name
      },
      skipped: () => 'never'
    },
    async run({ inbox }) {
      const taken: { handle(): Promise<void> }[] = []
      for await (const message of inbox) {
        if (message.method === 'skipped') continue
        if (taken.push(message) < 2) continue
        await Promise.all(taken.splice(0).map(m => m.handle()))
      }
    }
  })
  a.register(Batch)
  const batch = a.at(Batch, 'x')
  const skipped = batch.call('skipped', null, { deadline: 50 }).catch(error => error)
  t.same(await Promise.all([batch.call('put', 'a'), batch.call('put', 'b')]), ['a', 'b'])
  t.same(log, ['a begins', 'a ends', 'b begins', 'b ends'])
  t.type(await skipped, DeadlineError)
  t.same(await Promise.all([batch.call('put', 'c'), batch.call('put', 'd')]), ['c', 'd'])
})

t.test("a fenced actor's outgoing calls never depend on uncommitted changes", async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const heard: number[] = []
  const called = Promise.withResolvers<void>()
  const Ear = actor('ear', { calls: { hear: (_, n: number) => void heard.push(n) } })
  const Teller = actor('teller', {
    state: count,
    calls: {
      add: ({ state }) => ++state.n,
      tell: async (context, key: string) => {
        const answer = context.at(Ear, key).call('hear', context.state.n)
        called.resolve()
        await answer
      }
    }
  })
  for (const r of meshes.runtimes) for (const type of [Ear, Teller]) r.register(type)
  const a = meshes.node('a').runtime
  const [ear, teller] = [keyOn(a, 'ear', 'a'), a.at(Teller, keyOn(a, 'teller', 'a'))]
  await a.at(Ear, ear).call('hear', 0)
  await teller.call('add')
  meshes.cut(['a'], ['b', 'c'], false)
  const both = Promise.all([teller.call('add'), teller.call('tell', ear)])
  await called.promise
  await new Promise(resolve => setImmediate(resolve))
  t.same(heard, [0])
  meshes.heal()
  await both
  t.same(heard, [0, 2])
})

t.test("a call to an unknown method does not consume a loop's messages", async t => {
  const a = await node(t)
  const Loop = actor('loop', {
    calls: { hello: ({ key }) => key },
    run: async ({ inbox }) => {
      for await (const message of inbox) await message.handle()
    }
  })
  a.register(Loop)
  t.equal(await a.at(Loop, 'x').call('hello'), 'x')
  await t.rejects(a.at(Loop, 'x').call('goodbye' as 'hello'), NotFoundError)
  t.equal(await a.at(Loop, 'x').call('hello'), 'x')
})

t.test(
  'a stopping actor passes its lease to its next activation, and a call chain that returns to it meanwhile fails immediately',
  async t => {
    const a = (await Meshes.of(t, ['a'], () => ({ devices: [{ id: 'gpu:0', kind: 'gpu', name: 'g', providers: ['cuda'] }] }))).node(
      'a'
    ).runtime
    const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const Holder = actor('holder', {
      needs: { devices: { kind: 'gpu' } },
      calls: {
        hello: ({ key, devices }) => `${key} ${devices}`,
        around: async context => {
          begun.resolve()
          await gate.promise
          return await context.at(Back, 'y').call('back')
        }
      }
    })
    const Back = actor('back', { calls: { back: async (context): Promise<string> => await context.at(Holder, 'x').call('hello') } })
    a.register(Holder)
    a.register(Back)
    const around = t.rejects(a.at(Holder, 'x').call('around'), DeadlockError)
    await begun.promise
    const ended = a.deactivate(Holder, 'x')
    const next = a.at(Holder, 'x').call('hello')
    gate.resolve()
    await around
    t.equal(await next, 'x gpu:0')
    await ended
  }
)

t.test('an actor that crashes mid-turn releases its resources only after that turn, and the next activation starts after that', async t => {
  const a = (await Meshes.of(t, ['a'], () => ({ devices: [{ id: 'gpu:0', kind: 'gpu', name: 'g', providers: ['cuda'] }] }))).node(
    'a'
  ).runtime
  const log: string[] = []
  const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const Fragile = actor('fragile', {
    needs: { devices: { kind: 'gpu' } },
    restart: { backoff: 1 },
    create: () => log.push('create'),
    destroy: () => {
      log.push('destroy')
    },
    calls: {
      work: async () => {
        log.push('work begins')
        begun.resolve()
        await gate.promise
        log.push('work ends')
      },
      crash: () => {}
    },
    run: async ({ inbox }) => {
      for await (const message of inbox) {
        if (message.method === 'crash') throw new RangeError('no')
        void message.handle()
      }
    }
  })
  a.register(Fragile)
  const fragile = a.at(Fragile, 'x')
  const work = fragile.call('work').catch(error => error)
  await begun.promise
  t.type(await fragile.call('crash').catch(error => error), Error)
  t.type(await work, OutcomeUnknownError)
  await until('it to begin again', () => a.isActive(Fragile, 'x'))
  t.equal(a.leases.free().length, 0, 'what it had leased is not free')
  gate.resolve()
  await until('the next one to be made', () => log.length === 5)
  t.same(log, ['create', 'work begins', 'work ends', 'destroy', 'create'])
})
