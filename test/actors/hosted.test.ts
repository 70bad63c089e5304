// Connects the code of deployed actors directly to its node, without a sandbox process.
import t, { type Test } from 'tap'
import { z } from 'zod'
import { Activation } from '../../actors/activation/activation.ts'
import { type ActorType, actor, event } from '../../actors/index.ts'
import { SandboxBehaviour } from '../../actors/sandbox/behaviour.ts'
import { checkEffect } from '../../actors/sandbox/checks.ts'
import { Hosted } from '../../actors/sandbox/hosted.ts'
import { Offers } from '../../actors/sandbox/iterables.ts'
import type { SandboxNode } from '../../actors/sandbox/messages.ts'
import type { Guest, Sandbox } from '../../actors/sandbox/sandbox.ts'
import type { Patch } from '../../actors/state/index.ts'
import { decodeValue } from '../../actors/values.ts'
import { NotFoundError, silentLogger, TooLargeError } from '../../common/index.ts'
import { Peer } from '../../system/ipc/index.ts'
import { portPair } from '../system/ipc/ports.ts'
import { until } from './meshes.ts'

/** Creates an activation of a deployed actor. @param kept - the fields of its state, as they are committed */
function deployed(t: Test, type: ActorType<any>, { fenced = true, kept = new Map<string, unknown>() } = {}) {
  const offers = new Offers()
  let guest: Guest
  const effect = (request: unknown) => {
    try {
      const { effect, patch } = checkEffect(request)
      guest.effect(effect, patch)
    } catch (error) {
      guest.refused(error as Error)
    }
  }
  const [near, far] = portPair()
  const serve = ({ method, argument }: { method: string; argument: unknown }) => code.serve(method, argument)
  const code: Hosted = new Hosted({ type }, new Peer<SandboxNode>(far, { calls: { serve } }))
  const nothing = () => {}
  // Streams from other actors end immediately.
  const next = (offer: number) => (offer === 1 ? undefined : offers.next(offer))
  const calls = { stream: () => 1, next, end: nothing, give: nothing, log: nothing }
  const outer = new Peer<{ calls: { serve: typeof serve } }>(near, { calls, notices: { effect } })
  const sandbox = {
    pid: 1,
    admit: (_: number, open: () => unknown) => open(),
    enter: (entered: Guest) => {
      guest = entered
      return 1
    },
    leave: () => {},
    ask: (method: string, argument: unknown) => outer.call('serve', { method, argument }, { timeoutMs: 30_000 }),
    offer: (items: AsyncIterable<unknown>, owner: number) => offers.add(items, owner),
    withdraw: (offer: number) => void offers.end(offer)
  } as unknown as Sandbox
  const runs = type.definition!.run !== undefined
  const activation = new Activation({
    address: { actor: type.name, key: 'x' },
    traits: { runs, idle: 1e6, hasDown: false, events: Object.keys(type.definition!.events ?? {}) },
    logger: silentLogger,
    id: 'life',
    self: 'a',
    behaviour: services =>
      new SandboxBehaviour({
        sandbox: async () => sandbox,
        defined: type.name,
        fenced,
        runs,
        services: { ...services, logger: silentLogger, callable: undefined as never, devices: [] }
      }),
    ...(fenced && {
      durable: () => ({
        epoch: 1,
        open: async () => undefined,
        commit: async (patch: Patch | undefined) => {
          for (const [name, bytes] of patch?.set ?? []) kept.set(name, decodeValue(bytes, name))
        },
        onLost: () => {},
        close: () => {}
      })
    })
  })
  t.teardown(() => activation.end())
  const refuse = (error: Error) => guest.refused(error)
  const call = (method: string, input?: AsyncIterable<unknown>) =>
    activation.call({ method, argument: null, from: 'a', deadline: 30_000, reply: 'as-is', ...(input && { input }) })
  return { activation, call, code, refuse }
}

const state = z.object({ n: z.number().default(0) })

t.test("a loop's change after a turn replaces that turn's change in the persistent state", async t => {
  const Looping = actor('looping', {
    state,
    events: { grown: event<number>() },
    calls: { add: context => ++context.state.n },
    run: async context => {
      for await (const message of context.inbox) {
        await message.handle()
        context.state.n += 10
        context.emit('grown', context.state.n)
      }
    }
  })
  const kept = new Map<string, unknown>()
  const { activation, call } = deployed(t, Looping, { kept })
  for (const n of [1, 12, 23]) t.equal(await call('add'), n)
  await activation.end()
  t.equal(kept.get('sn'), 33)
})

t.test('a turn that sets more timers than the limit is rolled back', async t => {
  const Clock = actor('clock', {
    state,
    calls: {
      ring: () => {},
      get: context => context.state.n,
      set: context => {
        context.state.n++
        for (let i = 0; i <= 256; i++) context.schedule(`${i}`, { after: 1e6, call: 'ring' })
      }
    }
  })
  for (const fenced of [true, false]) {
    const kept = new Map<string, unknown>()
    const { activation, call } = deployed(t, Clock, { fenced, kept })
    await t.rejects(call('set'), { name: 'ActorError', message: /at most 256 timers/ })
    t.ok(activation.active)
    t.equal(await call('get'), 0)
    t.same([...kept], [])
  }
})

t.test('a timer counts toward the limit until its turn has succeeded', async t => {
  const rung = new Set<string>()
  const Clock = actor('clock', {
    state,
    calls: {
      ring(_, name: string) {
        rung.add(name)
        if (name === 'fails') throw new RangeError('as planned')
      },
      set({ schedule }, [after, ...names]: [number, ...string[]]) {
        for (const name of names) schedule(name, { after, call: 'ring', argument: name })
      }
    }
  })
  const { activation } = deployed(t, Clock, { fenced: false })
  const set = (...argument: unknown[]) => activation.call({ method: 'set', argument, from: '', deadline: 30_000, reply: 'copy' })
  await set(1e6, ...Array.from({ length: 254 }, (_, i) => `${i}`))
  await set(0, 'fails', 'succeeds')
  await until('both timers', () => rung.size === 2)
  await t.rejects(set(0, 'one', 'two'), { name: 'ActorError', message: /at most 256 timers/ })
  await set(0, 'one')
  await until('a timer that is set after a refusal', () => rung.has('one'))
})

t.test('a fenced actor whose change is refused stops, and restarts from its persistent state', async t => {
  for (const fenced of [true, false]) {
    const { activation, call, refuse } = deployed(t, actor('counter', { state, calls: { add: context => ++context.state.n } }), { fenced })
    t.equal(await call('add'), 1)
    refuse(new TooLargeError('its state has too many bytes'))
    t.equal(activation.active, !fenced)
  }
})

t.test('unfinished streams end with the call that they belong to', async t => {
  async function* numbers() {
    yield 1
  }
  const Reader = actor('reader', {
    calls: {
      leave: () => {},
      give: async context => {
        const other = context.at({ name: 'other' } as typeof Reader, 'x')
        for (let i = 0; i <= 1024; i++) for await (const _ of other.stream('leave' as never, null as never, { input: numbers() }));
      }
    }
  }) as ActorType<any>
  const { call } = deployed(t, Reader, { fenced: false })
  for (let i = 0; i <= 1024; i++) await call('leave', numbers())
  await call('give')
  t.pass()
})

t.test('a call that is already cancelled on arrival gets no turn, because its handler would miss the cancellation', async t => {
  const Counting = actor('counting', { state, calls: { add: context => ++context.state.n } })
  const { activation, call } = deployed(t, Counting)
  t.equal(await call('add'), 1)
  const gone = AbortSignal.abort()
  const late = activation.call({ method: 'add', argument: null, from: 'a', deadline: 30_000, reply: 'as-is', signal: () => gone })
  await t.rejects(late, { name: 'AbortedError' })
  t.equal(await call('add'), 2)
})

t.test('an actor that is cancelled during creation releases its resources', async t => {
  const asked = Promise.withResolvers<void>()
  const done: string[] = []
  const Slow = actor('slow', {
    create: async ({ signal }) => {
      asked.resolve()
      await new Promise(resolve => signal.addEventListener('abort', resolve))
      done.push('taken')
    },
    destroy: () => void done.push('given back'),
    calls: { get: () => done }
  })
  const { activation, call, code } = deployed(t, Slow, { fenced: false })
  const waits = call('get')
  await asked.promise
  activation.fail(new NotFoundError('nobody needs it'))
  await t.rejects(waits, NotFoundError)
  await until('it to be given back', () => done.length === 2)
  await t.rejects(code.serve('turn', { id: 1 }), NotFoundError)
})
