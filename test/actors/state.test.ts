// runs long
// Persistent state survives mistakes in an actor's code, and an operator can read, repair and erase it.
import t, { type Test } from 'tap'
import { z } from 'zod'
import { type Kind, kindOf } from '../../actors/activation/index.ts'
import { type ActorType, type AnyDefinition, event, type Identity, type Runtime } from '../../actors/index.ts'
import { type Logger, silentLogger } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'

t.setTimeout(120_000)

const count = z.object({ n: z.number().default(0) })
const never = () => new Promise<never>(() => {})

/** Three nodes, and an actor that lives on `b` and is called from `a`. `load` replaces its code, as a new deployment would. */
async function world(t: Test, identity: Identity) {
  const lines: string[] = []
  const log = (text: string) => void lines.push(text)
  const logger: Logger = { ...silentLogger, warn: log, error: log }
  let kind: Kind | undefined
  const deployed = { kind: () => kind, actorLogger: () => logger, checkTarget: () => {}, drain: async () => {}, close: async () => {} }
  const meshes = await Meshes.of(t, ['a', 'b', 'c'], () => ({ deployed }))
  const a: Runtime = meshes.node('a').runtime
  const type = { name: 'subject' } as ActorType<any>
  let key = ''
  const target = () => ({ actor: type.name, key })
  return {
    meshes,
    lines,
    admin: a.administration,
    target,
    stored: async () => (await a.administration.getState(target())).state,
    call: (method: string, argument?: unknown) => a.at(type, key).call(method as never, argument as never, { deadline: 30_000 } as never),
    async load(definition?: AnyDefinition) {
      kind = definition && kindOf(definition, identity === 'fenced')
      key ||= keyOn(a, type.name, 'b')
      for (const runtime of meshes.runtimes) await runtime.deactivate(type, key)
    }
  }
}

const counter = {
  state: count,
  calls: { add: ({ state }: any, by: number) => (state.n += by), get: ({ state }: any) => state.n }
}

for (const identity of ['soft', 'fenced'] as const) {
  const test = (name: string, body: (t: Test, w: Awaited<ReturnType<typeof world>>) => Promise<void>) =>
    t.test(`${identity}: ${name}`, async t => await body(t, await world(t, identity)))

  test('erasing tells whether the actor had anything stored', async (t, w) => {
    await w.load(counter)
    t.equal(await w.admin.erase(w.target()), false)
    await w.call('add', 1)
    t.same([await w.admin.erase(w.target()), await w.admin.erase(w.target())], [true, false])
  })

  test('reading a new actor stores nothing, unless its initial state could differ next time', async (t, w) => {
    const calls = { ...counter.calls, remind: ({ schedule }: any) => schedule('later', { after: 1e6, call: 'get' }) }
    await w.load({ state: { schema: count, version: 2 }, calls })
    t.same([await w.call('get'), await w.stored()], [0, null])
    await w.call('remind')
    await w.load({ state: { schema: count, version: 2 }, calls })
    await w.call('add', 1)
    t.match(await w.admin.getState(w.target()), { version: 2, state: { n: 1 }, timers: [{ name: 'later' }] })
    const generated = [z.object({ n: z.number().default(Math.random) }), z.object({ n: z.number().default(Date.now) })]
    for (const state of [...generated, { schema: count, version: 1, initial: () => ({ n: 7 }) }]) {
      await w.admin.erase(w.target())
      await w.load({ state, calls })
      const n = await w.call('get')
      t.same(await w.stored(), { n })
    }
  })

  test('a turn that leaves invalid state is rolled back with its timers, whether the schema is asynchronous or not', async (t, w) => {
    const calls = {
      ...counter.calls,
      bad: ({ state, schedule }: any) => {
        schedule('soon', { after: 1e6, call: 'get' })
        state.n = 'text'
      },
      async *each({ state }: any) {
        yield ++state.n
        state.n = Number.NaN
        yield 0
      }
    }
    let n = 0
    for (const state of [count, count.refine(async () => true)]) {
      await w.load({ state, calls })
      n += 2
      t.equal(await w.call('add', 2), n)
      await t.rejects(w.call('add'), { name: 'ActorError', message: /invalid state of subject\/k\d+, n: .*NaN.*rolled back/ })
      await t.rejects(w.call('bad'), { name: 'ActorError' })
      const items = w.meshes
        .node('a')
        .runtime.at({ name: 'subject' }, w.target().key)
        .stream('each' as never)
        [Symbol.asyncIterator]()
      t.same(await items.next(), { done: false, value: ++n })
      await t.rejects(items.next(), { name: 'ActorError' })
      t.equal(await w.call('get'), n)
      t.strictSame(await w.admin.getState(w.target()), { version: 1, state: { n }, timers: [] })
    }
    t.match(w.lines.join('\n'), /invalid state of subject/)
  })

  test('a turn whose changes were rolled back with those of an interleaved turn is not acknowledged', async (t, w) => {
    const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const slow = async ({ state }: any) => {
      state.n = 7
      begun.resolve()
      await gate.promise
    }
    await w.load({ ...counter, reentrant: true, calls: { ...counter.calls, slow } })
    const pending = w.call('slow')
    await begun.promise
    await t.rejects(w.call('add'), { name: 'ActorError' })
    gate.resolve()
    await t.rejects(pending, { name: 'OutcomeUnknownError', message: /interleaved turn was rolled back/ })
    t.equal(await w.call('add', 1), 1)
  })

  test('damaged state can be read, replaced and erased although the actor cannot be activated', async (t, w) => {
    const damage = async () => {
      await w.load({ ...counter, state: z.object({ n: z.any().default(0) }) })
      await w.call('add')
      await w.load(counter)
      await t.rejects(w.call('get'), { name: 'InvalidParametersError', message: /NaN.*mesh state get.*mesh state set.*mesh erase/ })
    }
    await damage()
    t.strictSame(await w.stored(), { n: Number.NaN })
    await t.rejects(w.admin.setState(w.target(), { n: 'five' }), { name: 'InvalidParametersError', message: /n: .*not changed/ })
    await t.rejects(w.admin.setState(w.target(), { m: 5 }), { name: 'InvalidParametersError', message: /no field "m"/ })
    await t.rejects(w.admin.setState(w.target(), { n: 5 }, { version: 2 }), { name: 'InvalidParametersError', message: /version 2/ })
    t.strictSame(await w.stored(), { n: Number.NaN })
    t.same(await w.admin.setState(w.target(), { n: 5 }), { version: 1, unknownFields: [] })
    t.equal(await w.call('add', 1), 6)
    await w.admin.setState(w.target(), { n: 10 })
    t.equal(await w.call('get'), 10, 'an active actor gets the new state too')
    await damage()
    await w.admin.erase(w.target())
    t.strictSame(await w.admin.getState(w.target()), { version: null, state: null, timers: [] })
    t.equal(await w.call('get'), 0)
  })

  test('fields that the schema no longer knows survive reads, writes and a rollback of the code', async (t, w) => {
    const before = {
      n: 5,
      profile: { name: 'Ada', age: 1 },
      items: [
        { id: 1, note: 'x' },
        { id: 2, note: 'y' }
      ]
    }
    const original = {
      state: z.looseObject({}),
      calls: { put: (c: any, state: unknown) => void Object.assign(c, { state }), all: (c: any) => c.state }
    }
    await w.load(original)
    await w.call('put', before)
    await w.load({
      state: z.object({
        count: z.number().default(0),
        profile: z.object({ age: z.number() }),
        items: z.array(z.object({ id: z.number() }))
      }),
      calls: {
        get: ({ state }: any) => state.count,
        change: (c: any) =>
          void Object.assign(c, { state: { count: 1, profile: { ...c.state.profile, age: 2 }, items: c.state.items.slice(1) } })
      }
    })
    t.equal(await w.call('get'), 0)
    t.strictSame(await w.stored(), before, 'a read writes nothing')
    t.match(w.lines.join('\n'), /does not know: .*\bn\b.*add a migration/)
    t.match(w.lines.join('\n'), /profile\.name/)
    await w.call('change')
    await w.load(original)
    t.strictSame(await w.call('all'), { n: 5, count: 1, profile: { name: 'Ada', age: 2 }, items: [{ id: 2, note: 'y' }] })
  })

  test('a migration is stored by the first write, and a later change of timers keeps its version', async (t, w) => {
    await w.load(counter)
    await w.call('add', 5)
    const migrated = {
      state: { schema: z.object({ total: z.number() }), version: 2, migrations: { 1: (old: any) => ({ total: old.n * 100 }) } },
      calls: {
        get: ({ state }: any) => state.total,
        add: ({ state }: any) => ++state.total,
        later: ({ schedule }: any) => schedule('soon', { after: 1e6, call: 'get' })
      }
    }
    await w.load(migrated)
    t.equal(await w.call('get'), 500)
    await t.rejects(w.admin.setState(w.target(), { total: 1 }), { message: /has version 1 and its code has version 2.*--state-version/ })
    await w.load(counter)
    t.equal(await w.call('get'), 5, 'the old code still works after a read by the new code')
    await w.load(migrated)
    await w.call('add')
    await w.call('later')
    await w.load(migrated)
    t.equal(await w.call('get'), 501)
    t.strictSame(await w.stored(), { total: 501 })
    await w.admin.setState(w.target(), { n: 2 }, { version: 1 })
    t.equal(await w.call('get'), 200)
    t.match(await w.admin.getState(w.target()), { version: 1, timers: [{ name: 'soon', call: 'get' }] }, 'timers outlive a replacement')
  })

  test('a stuck activation can be inspected, killed and erased, and its handler can change nothing afterwards', async (t, w) => {
    let [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const late = Promise.withResolvers<unknown>()
    const hang = async ({ state, at }: any) => {
      state.n = 1000
      begun.resolve()
      await gate.promise
      late.resolve(
        await at({ name: 'subject' }, 'other')
          .call('add', 1)
          .catch((error: Error) => error)
      )
    }
    await w.load({ ...counter, calls: { ...counter.calls, hang } })
    t.same(await w.admin.kill(w.target()), [])
    await w.call('add', 3)
    const stuck = t.rejects(w.call('hang'), { name: 'OutcomeUnknownError', message: /killed/ })
    await begun.promise
    const waiting = w.call('add', 1)
    t.strictSame(await w.stored(), { n: 3 })
    t.same(await w.admin.kill(w.target()), ['b'])
    await stuck
    t.equal(await waiting, 4, 'calls that waited continue with the committed state')
    gate.resolve()
    t.match(await late.promise, { name: 'FencedError' })
    t.strictSame(await w.stored(), { n: 4 })

    ;[begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const again = t.rejects(w.call('hang'), { name: 'OutcomeUnknownError' })
    await begun.promise
    // An orderly end waits for the turn for as long as its caller does.
    const ending = w.meshes.node('b').runtime.deactivate({ name: 'subject' }, w.target().key)
    await w.admin.erase(w.target())
    await Promise.all([again, ending])
    t.equal(await w.call('get'), 0)
  })

  test('a loop starts again after a kill and after a crash, with the committed state', async (t, w) => {
    let starts = 0
    const run = async ({ inbox }: any) => {
      starts++
      for await (const message of inbox) {
        if (message.method === 'crash') throw new RangeError('loop broke')
        await message.handle()
        if (message.method === 'add') await never()
      }
    }
    await w.load({ state: count, restart: { backoff: 1 }, calls: { ...counter.calls, crash: () => {} }, run })
    await w.call('add', 3)
    await w.admin.kill(w.target())
    await until('the loop to start again', () => starts === 2)
    await t.rejects(w.call('crash'))
    await until('the loop to start a third time', () => starts === 3)
    t.equal(await w.call('get'), 3)
    t.match(w.lines.join('\n'), /run loop of subject.* threw RangeError: loop broke\n +at .*state\.test\.ts/)
  })

  test('a state that is larger than a message can be read and replaced from another node', async (t, w) => {
    await w.load({ state: z.object({ raw: z.instanceof(Uint8Array).optional() }), calls: { size: ({ state }: any) => state.raw.length } })
    const raw = new Uint8Array(4_000_000).fill(7)
    await w.admin.setState(w.target(), { raw })
    t.equal(await w.call('size'), raw.length)
    t.equal(Buffer.compare(((await w.stored()) as { raw: Uint8Array }).raw, raw), 0)
  })
}

t.test('the state of a fenced actor can be read and erased after its code is gone, and reading creates no actor', async t => {
  const w = await world(t, 'fenced')
  await w.load(counter)
  t.equal(await w.stored(), null)
  t.same(w.meshes.node('a').runtime.voters(w.target()), [])
  await w.call('add', 4)
  await w.load(undefined)
  t.strictSame(await w.stored(), { n: 4 })
  await t.rejects(w.admin.setState(w.target(), { n: 1 }), { name: 'NotFoundError' })
  await w.admin.erase(w.target())
  await t.rejects(w.admin.erase({ actor: 'nobody', key: 'x' }), { name: 'NotFoundError' })
  await w.load(counter)
  t.equal(await w.call('get'), 0)
})

t.test('every function of the context works when it is destructured', async t => {
  const w = await world(t, 'fenced')
  const other = { actor: 'subject', key: 'other' }
  await w.load({
    state: count,
    events: { done: event<number>() },
    calls: {
      ...counter.calls,
      all: async ({ at, emit, schedule, unschedule, monitor, link, unmonitor, passivate }: any) => {
        schedule('kept', { after: 1e6, call: 'get' })
        schedule('dropped', { after: 1e6, call: 'get' })
        unschedule('dropped')
        emit('done', 1)
        for (const tie of [monitor, link, unmonitor]) tie(other)
        const sum = await at({ name: 'subject' }, 'other').call('add', 2)
        passivate()
        return sum
      },
      end: ({ erase }: any) => erase()
    }
  })
  t.equal(await w.call('all'), 2)
  t.same(
    (await w.admin.getState(w.target())).timers.map(timer => timer.name),
    ['kept']
  )
  await w.call('end')
  t.equal(await w.stored(), null)
})

t.test('a timer for an unknown method is refused, and a failing timer is logged with its stack', async t => {
  const w = await world(t, 'fenced')
  const calls = {
    later: ({ schedule }: any, call: string) => schedule('soon', { after: 0, call }),
    broken: () => {
      throw new TypeError('no such thing')
    }
  }
  await w.load({ state: count, calls })
  for (const name of ['absent', 'toString', '$erase', undefined]) {
    await t.rejects(w.call('later', name), {
      name: 'InvalidParametersError',
      message: /not a method of subject; use one of: later, broken/
    })
  }
  await w.call('later', 'broken')
  await until('the timer to fail', () => w.lines.some(line => /timer soon of .* failed and fires again in 1 s/.test(line)))
  t.match(w.lines.join('\n'), /broken threw TypeError: no such thing\n +at .*state\.test\.ts/)
})
