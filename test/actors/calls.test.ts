import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { context, propagation, trace } from '@opentelemetry/api'
import t from 'tap'
import { z } from 'zod'
import { callerStep, createCallers, MAX_CALLS } from '../../actors/calls/caller-core.ts'
import { subscription } from '../../actors/calls/events.ts'
import { actor, event } from '../../actors/index.ts'
import { createRng, OutcomeUnknownError, UnreachableError } from '../../common/index.ts'
import { Echo, Relay } from './echo.ts'
import { keyOn, Meshes, until } from './meshes.ts'

const traceparent = '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01'

function tally() {
  const executed: string[] = []
  const gates = new Map<string, PromiseWithResolvers<void>>()
  const type = actor('tally', {
    reentrant: true,
    calls: {
      note: async ({ key }, what: string) => {
        executed.push(`${key} ${what}`)
        await gates.get(what)?.promise
        return executed.length
      }
    }
  })
  return { type, executed, gates }
}

for (const idempotent of [false, true]) {
  const what = idempotent ? 'an idempotent call' : 'a call'
  t.test(`${what} whose connection breaks is executed once, and is answered if the same activation still runs`, async t => {
    const meshes = await Meshes.of(t, ['a', 'b'])
    const [a] = meshes.runtimes
    const { type, executed, gates } = tally()
    for (const r of meshes.runtimes) r.register(type)
    const handle = a!.at(type, keyOn(a!, 'tally', 'b'))
    await handle.call('note', 'first')
    gates.set('held', Promise.withResolvers())
    const held = handle.call('note', 'held', { idempotent })
    await until('the call to be executed', () => executed.length === 2)
    // The reply cannot get back, although the node is considered alive throughout.
    meshes.cut(['a'], ['b'], false)
    gates.get('held')!.resolve()
    setTimeout(() => meshes.heal(), 100)
    t.equal(await held, 2, 'the reply that was kept')
    t.equal(executed.length, 2)
  })
}

t.test('an actor retains its replies but not the requests', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const Sink = actor('sink', { calls: { take: (_, bytes: Uint8Array) => bytes.byteLength } })
  for (const r of meshes.runtimes) r.register(Sink)
  const [a] = meshes.runtimes
  const sink = a!.at(Sink, keyOn(a!, 'sink', 'b'))
  setFlagsFromString('--expose-gc')
  const collect = runInNewContext('gc') as () => void
  const held = () => {
    collect()
    return process.memoryUsage().arrayBuffers
  }
  const before = held()
  const size = 1024 * 1024
  for (let i = 0; i < 50; i++) t.equal(await sink.call('take', new Uint8Array(size)), size)
  await until('the arguments to be gone', () => held() - before < 10 * size)
})

t.test('if its node dies, a call fails with an unknown outcome, and an idempotent call is executed elsewhere', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a] = meshes.runtimes
  const { type, executed, gates } = tally()
  for (const r of meshes.runtimes) r.register(type)
  const key = keyOn(a!, 'tally', 'b')
  const handle = a!.at(type, key)
  await handle.call('note', 'first')
  gates.set('held', Promise.withResolvers())
  gates.set('again', Promise.withResolvers())
  const held = handle.call('note', 'held')
  const again = handle.call('note', 'again', { idempotent: true })
  await until('the calls to be executed', () => executed.length === 3)
  meshes.kill('b')
  for (const gate of gates.values()) gate.resolve()
  await t.rejects(held, OutcomeUnknownError)
  await again
  t.same(executed.slice(3), [`${key} again`])
})

t.test('an idempotent call from the process of an actor is executed elsewhere too', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a, b, c] = meshes.runtimes
  const [called, dead] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const upper = () => {
    called.resolve()
    return dead.promise
  }
  b!.register(actor('relay', { calls: { upper } }))
  for (const r of [a!, c!]) r.register(Relay)
  a!.register(Echo)
  const answer = a!.spawn(Echo, 'e', { greeting: 'hello' }).call('insist', keyOn(a!, 'relay', 'b'), 'a', { deadline: 60_000 })
  await called.promise
  meshes.kill('b')
  dead.resolve()
  t.equal(await answer, 'AGAIN')
})

t.test(
  'if its actor crashes in the turn, a call fails with an unknown outcome, and an idempotent call goes to the next activation',
  async t => {
    const meshes = await Meshes.of(t, ['a', 'b'])
    const lives = new Map<string, number>()
    const Frail = actor('frail', {
      restart: { backoff: 1 },
      create: ({ key }) => void lives.set(key, (lives.get(key) ?? 0) + 1),
      calls: { lives: ({ key }) => lives.get(key) },
      async run({ inbox, key }) {
        for await (const message of inbox) {
          if (lives.get(key) === 1) throw new Error('born weak')
          await message.handle()
        }
      }
    })
    for (const r of meshes.runtimes) r.register(Frail)
    const [a] = meshes.runtimes
    for (const node of ['a', 'b']) {
      const [one, two] = Array.from({ length: 100 }, (_, i) => `k${i}`).filter(key => a!.owner('frail', key) === node)
      await t.rejects(a!.at(Frail, one!).call('lives'), OutcomeUnknownError)
      t.equal(await a!.at(Frail, two!).call('lives', null, { idempotent: true }), 2)
    }
  }
)

t.test('when the caller’s node stops, a call that was sent has an unknown outcome, unless it is safe to repeat', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a] = meshes.runtimes
  const { type, executed, gates } = tally()
  for (const r of meshes.runtimes) r.register(type)
  const handle = a!.at(type, keyOn(a!, 'tally', 'b'))
  gates.set('held', Promise.withResolvers())
  const sent = t.rejects(handle.call('note', 'held'), OutcomeUnknownError)
  const repeatable = t.rejects(handle.call('note', 'held', { idempotent: true }), UnreachableError)
  await until('the calls to be executed', () => executed.length === 2)
  await a!.close()
  await Promise.all([sent, repeatable, t.rejects(handle.call('note', 'late'), UnreachableError)])
  t.equal(executed.length, 2)
  gates.get('held')!.resolve()
})

t.test('the limit on pending calls applies to the whole node, regardless of their targets', async t => {
  const env = { now: 0, random: createRng('calls') }
  const callers = createCallers()
  const call = (id: number) => callerStep(callers, { type: 'call', id, session: `soft/${id}`, idempotent: false, deadline: 1000 }, env)
  for (let id = 0; id < MAX_CALLS; id++) call(id)
  t.same(call(MAX_CALLS), [{ type: 'fail', id: MAX_CALLS, reason: 'overloaded' }])
  callerStep(callers, { type: 'ended', id: 0 }, env)
  t.match(call(MAX_CALLS), [{ type: 'send' }])
})

t.test('an undelivered call finds the actor at its new location', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a] = meshes.runtimes
  const { type, executed } = tally()
  for (const r of meshes.runtimes) r.register(type)
  const handle = a!.at(type, keyOn(a!, 'tally', 'b'))
  await handle.call('note', 'first')
  meshes.kill('b')
  await Promise.all([1, 2, 3].map(n => handle.call('note', String(n))))
  t.same(
    executed.map(e => e.split(' ')[1]),
    ['first', '1', '2', '3'],
    'in order'
  )
  await t.rejects(a!.at(type, 'k', { node: 'b' }).call('note', 'x'), UnreachableError, 'one that is pinned is not looked for')
})

t.test('an actor with its own loop reads messages from the inbox, and is restarted when it crashes', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const Loop = actor('loop', {
    create: () => ({ turns: 0, lives: [] as number[] }),
    restart: { backoff: 50, intensity: 3 },
    calls: { turns: ({ state }) => state.turns, refused: () => 'never' },
    async run({ state, inbox }) {
      for await (const message of inbox) {
        state.turns++
        if (message.method === 'refused') throw new Error('out of order')
        await message.handle()
      }
    }
  })
  a!.register(Loop)
  const loop = a!.at(Loop, 'x')
  t.equal(await loop.call('turns'), 1)
  t.equal(await loop.call('turns'), 2)
  await t.rejects(loop.call('refused'), OutcomeUnknownError)
  t.equal(await loop.call('turns'), 1, 'who calls meanwhile waits for the new life')
})

t.test('work that outlives a turn does not act as that turn', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const later = Promise.withResolvers<unknown>()
  const Left = actor('left', {
    calls: {
      leave: c => {
        setTimeout(() => later.resolve(c.at(Left, 'x').call('ping')), 30)
      },
      ping: ({ caller }) => caller ?? 'nobody'
    }
  })
  a!.register(Left)
  await a!.at(Left, 'x').call('leave', null, { deadline: 10 })
  t.equal(await later.promise, 'nobody', 'no deadline of an ended turn, and no deadlock')
})

t.test('a monitor learns why its actor crashed or lost its node, and a linked actor stops too', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a] = meshes.runtimes
  const downs: string[] = []
  const lives: string[] = []
  const Worker = actor('worker', {
    create: ({ key }) => {
      lives.push(key)
      return null
    },
    restart: { backoff: 1 },
    calls: { ping: () => 'pong', crash: () => 'unheard' },
    async run({ inbox }) {
      for await (const message of inbox) {
        if (message.method === 'crash') throw new Error('out of order')
        await message.handle()
      }
    }
  })
  const Boss = actor('boss', {
    calls: {
      watch: (c, key: string) => c.monitor({ actor: 'worker', key }),
      tie: (c, key: string) => c.link({ actor: 'worker', key })
    },
    down: (_, { key, reason, linked }) => {
      downs.push(`${key}${linked ? ' linked' : ''}: ${reason}`)
    }
  })
  for (const r of meshes.runtimes) for (const type of [Worker, Boss]) r.register(type)
  const [here, there] = [keyOn(a!, 'worker', 'b'), keyOn(a!, 'worker', 'c')]
  const boss = a!.at(Boss, keyOn(a!, 'boss', 'a'))
  await boss.call('watch', here)
  await until('the monitor', () => lives.includes(here))
  await a!.at(Worker, here).call('ping')
  await a!
    .at(Worker, here)
    .call('crash')
    .catch(() => {})
  await until('the crash to be told', () => downs.some(d => d.startsWith(here) && d.includes('out of order')))
  await boss.call('tie', there)
  await until('the link', () => lives.includes(there))
  await a!.at(Worker, there).call('ping')
  meshes.kill('c')
  await until('the death to be told', () => downs.some(d => d.startsWith(`${there} linked`) && d.includes('is dead')))
  await until('the linked actor to end', () => !a!.isActive(Boss, boss.key))
  t.pass()
})

t.test('the trace context of the caller reaches every actor of a chain, without an SDK', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const seen: (string | undefined)[] = []
  // This propagator acts like an SDK's: it injects one context and records what arrives.
  const key = Symbol('trace')
  propagation.setGlobalPropagator({
    inject: () => {},
    extract: (ctx, carrier) => {
      seen.push((carrier as Record<string, string>)['traceparent'])
      return ctx.setValue(key, carrier)
    },
    fields: () => []
  })
  t.teardown(() => {
    propagation.disable()
    trace.disable()
    context.disable()
  })
  const Chain = actor('chain', {
    calls: {
      go: (c, keys: string[]): Promise<number> | number => (keys.length === 0 ? 0 : c.at(Chain, keys[0]!).call('go', keys.slice(1)))
    }
  })
  for (const r of meshes.runtimes) r.register(Chain)
  const [a] = meshes.runtimes
  await a!.at(Chain, keyOn(a!, 'chain', 'a')).call('go', [keyOn(a!, 'chain', 'b')], { trace: { traceparent } })
  t.same(seen, [traceparent, traceparent])
})

t.test('an event carries the trace context of the turn that emitted it, locally and remotely', async t => {
  const { runtimes } = await Meshes.of(t, ['a', 'b'])
  const Bell = actor('bell', {
    events: { rung: event<number | undefined>() },
    calls: { ring: (c, n: number | undefined) => c.emit('rung', n) }
  })
  for (const r of runtimes) r.register(Bell)
  for (const runtime of runtimes) {
    const bell = runtime.at(Bell, 'door')
    const traced = (await bell.subscribe('rung')).withTrace()[Symbol.asyncIterator]()
    const values = (await bell.subscribe('rung'))[Symbol.asyncIterator]()
    const trace = { traceparent, tracestate: 'vendor=1' }
    await bell.call('ring', 1, { trace })
    await bell.call('ring', undefined)
    await bell.call('ring', 3)
    for (const event of [{ value: 1, trace }, { value: undefined }, { value: 3 }]) {
      t.strictSame(await traced.next(), { done: false, value: event })
      t.strictSame(await values.next(), { done: false, value: event.value })
    }
    const waiting = values.next()
    await Promise.all([values.return?.(), traced.return?.()])
    t.equal((await waiting).done, true, 'who waits for the next is let go')
  }
})

t.test('a malformed trace context is dropped, and a malformed event ends the subscription', async t => {
  let ended = false
  async function* sent() {
    try {
      yield* [{ value: 1, trace: { traceparent: 'none' } }, { value: 2, trace: 7 }, 3, { value: 4 }]
    } finally {
      ended = true
    }
  }
  const events = subscription(sent()).withTrace()[Symbol.asyncIterator]()
  t.strictSame([(await events.next()).value, (await events.next()).value], [{ value: 1 }, { value: 2 }])
  await t.rejects(events.next(), { name: 'MalformedError' })
  t.ok(ended)
})

t.test('the length of a call chain is limited, locally and remotely', async t => {
  const Long = actor('long', {
    calls: { go: (c, turns: number): Promise<number> | number => (turns === 1 ? 1 : c.at(Long, `k${turns}`).call('go', turns - 1)) }
  })
  for (const nodes of [['a'], ['a', 'b']]) {
    const { runtimes } = await Meshes.of(t, nodes)
    for (const r of runtimes) r.register(Long)
    const long = runtimes[0]!.at(Long, 'first')
    t.equal(await long.call('go', 64), 1)
    await t.rejects(long.call('go', 65), { name: 'TooLargeError', message: /at most 64 turns/ })
  }
})

t.test('a state that cannot be persisted fails the call and is rolled back without other effects', async t => {
  const meshes = await Meshes.of(t, ['a'])
  const { runtime } = meshes.node('a')
  const Kept = actor('kept', {
    state: z.object({ n: z.number().default(0), f: z.any().optional() }),
    calls: {
      spoil: ({ state }) => {
        state.f = () => 1
      },
      count: ({ state }) => ++state.n
    }
  })
  const Soft: typeof Kept = { name: 'soft', definition: { ...Kept.definition!, identity: 'soft' } }
  for (const type of [Kept, Soft]) runtime.register(type)
  t.equal(await runtime.at(Kept, 'k').call('count'), 1)
  await t.rejects(runtime.at(Kept, 'k').call('spoil'), { name: 'ActorError', message: /state's field f is not serializable/ })
  t.equal(await runtime.at(Kept, 'k').call('count'), 2)
  t.equal(await runtime.at(Soft, 'k').call('count'), 1)
  await t.rejects(runtime.at(Soft, 'k').call('spoil'), { name: 'ActorError' })
  t.equal(await runtime.at(Soft, 'k').call('count'), 2, 'the same of one that is not fenced')
})

t.test('if the only node that can run an actor dies in a turn, the error is an unknown outcome and not an unknown actor', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const Only = actor('only', {
    identity: 'soft',
    calls: {
      first: ({ key }) => key,
      work: async () => {
        begun.resolve()
        await gate.promise
      }
    }
  })
  meshes.node('b').runtime.register(Only)
  const only = meshes.node('a').runtime.at(Only, 'x')
  t.equal(await only.call('first'), 'x')
  const work = only.call('work').catch(error => error)
  await begun.promise
  meshes.kill('b')
  t.type(await work, OutcomeUnknownError)
  gate.resolve()
})

t.test('a streaming method that fails is not retried, whatever it throws', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  let called = 0
  const Failing = actor('failing', {
    identity: 'soft',
    calls: {
      items: async (): Promise<AsyncIterable<number>> => {
        called++
        throw new UnreachableError('what it needs is not there')
      }
    }
  })
  meshes.node('b').runtime.register(Failing)
  for (const node of ['a', 'b']) {
    called = 0
    const stream = meshes.node(node).runtime.at(Failing, 'x').stream('items')
    await t.rejects(stream[Symbol.asyncIterator]().next(), UnreachableError)
    t.equal(called, 1)
  }
})
