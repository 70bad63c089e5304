// runs long
import { mock } from 'node:test'
import t from 'tap'
import { z } from 'zod'
import { actor, type Identity } from '../../actors/index.ts'
import { Timers, type TimerTurn } from '../../actors/state/index.ts'
import { encodeValue } from '../../actors/values.ts'
import { OverloadedError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'

/** An actor that can be kept busy, and that counts how often its timer has fired. */
function clocked(identity: Identity, mailbox = 100) {
  const fired: string[] = []
  const gates = new Map<string, PromiseWithResolvers<void>>()
  const gate = (name: string) => {
    const known = gates.get(name) ?? Promise.withResolvers<void>()
    gates.set(name, known)
    return known
  }
  const Clock = actor('clock', {
    identity,
    mailbox,
    state: z.object({ n: z.number().default(0) }),
    calls: {
      soon: (context, after: number) => context.schedule('alarm', { after, call: 'ring' }),
      ring: async ({ key, epoch }) => {
        if (epoch === 1) {
          gate('ringing').resolve()
          await gate('rung').promise
        }
        fired.push(epoch > 1 ? `${key} again` : key)
      },
      hold: async (_, name: string) => {
        gate(`in ${name}`).resolve()
        await gate(name).promise
      }
    }
  })
  return { Clock, fired, gate }
}

t.test('a timer that is due while its actor is busy fires on the next node if this one fails during the turn', async t => {
  const { Clock, fired, gate } = clocked('fenced')
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  for (const r of meshes.runtimes) r.register(Clock)
  const { runtime } = meshes.node('a')
  const clock = runtime.at(Clock, keyOn(runtime, 'clock', 'b'))
  await clock.call('soon', 50)
  const due = Date.now() + 50
  // On a busy machine the timer may fire first. This call then waits for it, and is lost with the node.
  clock.call('hold', 'first').catch(() => {})
  await until('the timer to be due', () => Date.now() > due)
  gate('first').resolve()
  await gate('ringing').promise
  meshes.cut(['b'], ['a', 'c'])
  await until('the timer', () => fired.includes(`${clock.key} again`))
  meshes.heal()
  gate('rung').resolve()
})

t.test('a timer retries if the mailbox is full', async t => {
  const { Clock, fired, gate } = clocked('soft', 1)
  const meshes = await Meshes.of(t, ['a'])
  const { runtime } = meshes.node('a')
  runtime.register(Clock)
  const clock = runtime.at(Clock, 'x')
  await clock.call('soon', 20)
  const due = Date.now() + 20
  const held = [clock.call('hold', 'first'), clock.call('hold', 'second')]
  await until('the timer to be due', () => Date.now() > due)
  gate('first').resolve()
  gate('second').resolve()
  await Promise.all(held)
  await until('the timer', () => fired.length > 0)
  t.pass()
})

t.test('the timer of a soft actor wakes it, and moves with it', async t => {
  const { Clock, fired } = clocked('soft')
  const meshes = await Meshes.of(t, ['a', 'b'])
  for (const r of meshes.runtimes) r.register(Clock)
  const [a, b] = meshes.runtimes
  const [stays, goes] = [keyOn(a!, 'clock', 'a'), keyOn(a!, 'clock', 'b')]
  for (const key of [stays, goes]) await a!.at(Clock, key).call('soon', 100)
  await a!.deactivate(Clock, stays)
  await b!.drain()
  meshes.kill('b')
  await until('both timers', () => fired.includes(stays) && fired.includes(goes))
  t.pass()
})

t.test('a timer whose turn fails fires again, even if that turn had rescheduled it', async t => {
  for (const identity of ['fenced', 'soft'] as const) {
    const rung: number[] = []
    const Periodic = actor('periodic', {
      identity,
      state: z.object({ n: z.number().default(0) }),
      calls: {
        begin: context => context.schedule('tick', { after: 10, call: 'tick' }),
        tick: context => {
          context.schedule('tick', { after: 10, call: 'tick' })
          rung.push(++context.state.n)
          if (rung.length === 2) throw new Error('whom it calls is just moving')
        }
      }
    })
    const meshes = await Meshes.of(t, ['a'])
    const { runtime } = meshes.node('a')
    runtime.register(Periodic)
    await runtime.at(Periodic, 'p').call('begin')
    await until('the timer after its failure', () => rung.length >= 4)
    t.same(rung.slice(0, 4), [1, 2, 2, 3])
    await runtime.deactivate(Periodic, 'p')
  }
})

t.test('a timer whose turn outlasts every deadline fires only once', async t => {
  mock.timers.enable({ apis: ['Date', 'setTimeout'] })
  t.teardown(() => mock.timers.reset())
  const turns: TimerTurn[] = []
  const failed: string[] = []
  const timers = new Timers({
    take: async (_, __, turn) => {
      turns.push(turn)
      turn.began()
      throw new Error('it did not answer within 60000 ms')
    },
    failed: (_, error) => failed.push(error.message)
  })
  t.teardown(() => timers.close())
  timers.begin(new Map([['tsoon', encodeValue({ due: 0, method: 'ring', argument: encodeValue(null, 'argument') }, 'timer')]]))
  const wait = async (ms: number) => {
    mock.timers.tick(ms)
    await new Promise(resolve => setImmediate(resolve))
  }
  await wait(1)
  await wait(3_600_000)
  t.equal(turns.length, 1)
  turns[0]!.ended(new Error('whom it calls is away'))
  await wait(1000)
  t.equal(turns.length, 2, 'only its end says that it failed')
  turns[1]!.ended()
  await wait(3_600_000)
  t.equal(turns.length, 2)
  t.same(timers.patch(), { set: [], del: ['tsoon'] })
  t.same(failed, ['whom it calls is away'])
})

t.test('a timer that fires frees its slot, and timers that are set after the actor stops never fire', async t => {
  mock.timers.enable({ apis: ['Date', 'setTimeout'] })
  t.teardown(() => mock.timers.reset())
  const turns: TimerTurn[] = []
  const timers = new Timers({
    take: async (_, __, turn) => {
      turns.push(turn)
      turn.began()
    },
    failed: () => {}
  })
  const set = (name: string, due: number) =>
    timers.change([{ name, timer: { due, method: 'ring', argument: encodeValue(null, 'argument') } }])
  for (let i = 0; i < 256; i++) set(`${i}`, i === 0 ? 1 : 1e6)
  t.throws(() => set('more', 1e6), OverloadedError)
  mock.timers.tick(1)
  t.equal(turns.length, 1)
  set('next', 1e6)
  t.throws(() => set('more', 1e6), OverloadedError)
  turns[0]!.ended()
  t.equal(timers.patch()?.set.length, 256)
  timers.close()
  set('late', 2)
  mock.timers.tick(1e6)
  t.equal(turns.length, 1)
})
