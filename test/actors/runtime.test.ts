import * as fc from 'fast-check'
import t from 'tap'
import { z } from 'zod'
import { ACTOR_PROTOCOL, actor, address, call, processActor } from '../../actors/index.ts'
import {
  AbortedError,
  ActorError,
  AdmissionError,
  DeadlineError,
  DeadlockError,
  InvalidParametersError,
  MalformedError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  TooLargeError,
  UnreachableError
} from '../../common/index.ts'
import { testSeed } from '../seed.ts'
import { Echo, type EchoCalls, Relay } from './echo.ts'
import { keyOn, Meshes, until } from './meshes.ts'

function counter(gate?: Promise<void>) {
  return actor('counter', {
    create: () => ({ n: 0 }),
    mailbox: 4,
    calls: {
      add: ({ state }, by: number) => {
        state.n += by
        return state.n
      },
      slow: async ({ state }) => {
        const before = state.n
        await gate
        state.n = before + 1
        return state.n
      },
      whoCalls: ({ from }) => from,
      big: () => ['x'.repeat(4 * 1024 * 1024)],
      strange: () => () => 'a function',
      fails: () => {
        throw new RangeError('out of bounds')
      },
      failsLater: async () => {
        await null
        throw new RangeError('out of bounds')
      },
      checked: call(z.number().int().max(10), ({ state }, by) => state.n + by)
    }
  })
}

/** A process starts slowly on a busy machine. */
const soon = { deadline: 60_000 }

t.test('an address resolves to the same actor from every node, and equal views give equal owners', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a, b, c] = meshes.runtimes
  for (const r of [a!, b!, c!]) r.register(counter())
  for (const key of ['x', 'y', 'z']) {
    t.equal(new Set([a, b, c].map(r => r!.owner('counter', key))).size, 1)
    const results: number[] = []
    for (const r of [a!, b!, c!, a!]) results.push(await r.at(counter(), key).call('add', 1))
    t.same(results, [1, 2, 3, 4])
  }
  t.equal(await a!.at(counter(), 'x', { node: 'b' }).call('whoCalls'), 'a', 'the caller is known by its peer id')
})

t.test('turns do not interleave, and a full mailbox answers at once', async t => {
  const gate = Promise.withResolvers<void>()
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  a!.register(counter(gate.promise))
  const handle = a!.at(counter(), 'x')
  const first = handle.call('slow')
  const rest = Array.from({ length: 4 }, () => handle.call('add', 1))
  const error = await handle.call('add', 1).catch(e => e)
  t.ok(error instanceof OverloadedError && error.overloaded && error.retryable)
  gate.resolve()
  t.equal(await first, 1)
  t.same(await Promise.all(rest), [2, 3, 4, 5])
})

t.test('a cancelled call returns immediately, and a missed deadline has its own error type', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = meshes.runtimes
  const gate = Promise.withResolvers<void>()
  for (const r of [a!, b!]) r.register(counter(gate.promise))
  for (const node of ['a', 'b']) {
    const controller = new AbortController()
    const pending = a!.at(counter(), keyOn(a!, 'counter', node)).call('slow', null, { signal: controller.signal })
    controller.abort()
    await t.rejects(pending, AbortedError, node)
    await t.rejects(a!.at(counter(), `${keyOn(a!, 'counter', node)}`).call('slow', null, { deadline: 5 }), DeadlineError, node)
  }
  gate.resolve()
})

t.test('unknown actors and methods, oversized and strange values are typed errors on both sides of the wire', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = meshes.runtimes
  b!.register(counter())
  a!.register(counter())
  for (const node of ['a', 'b']) {
    const handle = a!.at(counter(), keyOn(a!, 'counter', node))
    await t.rejects(handle.call('missing' as 'add', 1), NotFoundError)
    await t.rejects(handle.call('toString' as 'add', 1), NotFoundError, 'inherited names are no methods')
    await t.rejects(handle.call('$down' as 'add', 1), InvalidParametersError, "the runtime's own methods are private")
    await t.rejects(a!.at(actor('nobody', { calls: { m: () => 1 } }), 'k', { node }).call('m'), NotFoundError)
    await t.rejects(handle.call('add', ['x'.repeat(4 * 1024 * 1024)] as unknown as number), TooLargeError)
    await t.rejects(handle.call('add', (() => 1) as unknown as number), InvalidParametersError, 'a function is not serializable')
    await t.rejects(handle.call('add', /a/ as unknown as number), InvalidParametersError, 'nor is a regular expression')
    await t.rejects(handle.call('strange'), { name: 'ActorError', message: /result of .*strange is not serializable/ })
    await t.rejects(handle.call('checked', 11), /counter\/k\d+\.checked: /)
    await t.rejects(handle.call('checked', 'x' as unknown as number), InvalidParametersError)
    t.equal(await handle.call('checked', 3), 3)
    for (const method of ['fails', 'failsLater'] as const) {
      const error = await handle.call(method).catch(e => e)
      t.ok(error instanceof ActorError, `${method} on ${node}: ${error.name}`)
      t.match(error, { message: `${handle.actor}/${handle.key}.${method} threw RangeError: out of bounds`, retryable: false })
    }
  }
  await t.rejects(a!.at(counter(), keyOn(a!, 'counter', 'b')).call('big'), TooLargeError)
})

t.test('methods that share a handler are each validated by their own schema', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const same = (_: unknown, value: unknown) => value
  const Shared = actor('shared', { calls: { text: call(z.string(), same), number: call(z.number(), same), any: same } })
  a!.register(Shared)
  const shared = a!.at(Shared, 'x')
  t.equal(await shared.call('text', 'so'), 'so')
  t.equal(await shared.call('number', 1), 1)
  t.equal(await shared.call('any', true), true)
  await t.rejects(shared.call('text', 1 as unknown as string), InvalidParametersError)
})

t.test('an exception from a schema, a migration or the initial state is an actor error, locally and remotely', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const thrower = (): never => {
    throw new RangeError('out of bounds')
  }
  const state = z.object({ n: z.number().default(0) })
  const types = [
    actor('argument', {
      calls: {
        get: call(
          z.any().transform((): unknown => thrower()),
          () => 1
        )
      }
    }),
    actor('first', { identity: 'soft', state: { schema: state, initial: thrower }, calls: { get: () => 1 } }),
    actor('state', { identity: 'soft', state: state.transform(thrower), calls: { get: () => 1 } })
  ]
  const [a] = meshes.runtimes
  for (const type of types) {
    for (const r of meshes.runtimes) r.register(type)
    for (const node of ['a', 'b'])
      await t.rejects(a!.at(type, keyOn(a!, type.name, node)).call('get'), {
        name: 'ActorError',
        message: /threw RangeError: out of bounds/
      })
  }
})

t.test('values are copied when sent, even within one process', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const Keeper = actor('keeper', {
    create: () => ({ list: [] as number[] }),
    calls: {
      set: ({ state }, list: number[]) => {
        state.list = list
      },
      get: ({ state }) => state.list
    }
  })
  a!.register(Keeper)
  const list = [1]
  await a!.at(Keeper, 'x').call('set', list)
  list.push(2)
  const got = await a!.at(Keeper, 'x').call('get')
  t.same(got, [1])
  got.push(3)
  t.same(await a!.at(Keeper, 'x').call('get'), [1])
})

t.test('a cyclic call chain fails immediately, unless the actor is reentrant', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = meshes.runtimes
  const define = (reentrant: boolean) =>
    actor(reentrant ? 'ping-reentrant' : 'ping', {
      reentrant,
      calls: {
        there: (context, path: string[]): Promise<string> => {
          const [next, ...rest] = path
          return next === undefined ? Promise.resolve('end') : context.at(define(reentrant), next).call('there', rest)
        }
      }
    })
  for (const r of [a!, b!]) for (const reentrant of [false, true]) r.register(define(reentrant))
  const [x, y] = [keyOn(a!, 'ping', 'a'), keyOn(a!, 'ping', 'b')]
  await t.rejects(a!.at(define(false), x).call('there', [y, x]), DeadlockError)
  await t.rejects(a!.at(define(false), x).call('there', [x]), DeadlockError, 'also a call to itself')
  t.equal(await a!.at(define(false), x).call('there', [y]), 'end')
  t.equal(await a!.at(define(true), x).call('there', [y, x, y]), 'end')
})

t.test('calls from one caller to one actor are executed in order', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const Log = actor('log', {
    create: () => ({ seen: [] as number[] }),
    calls: { note: ({ state }, n: number) => void state.seen.push(n), read: ({ state }) => state.seen }
  })
  for (const r of meshes.runtimes) r.register(Log)
  const [a] = meshes.runtimes
  for (const node of ['a', 'b']) {
    const handle = a!.at(Log, keyOn(a!, 'log', node))
    await Promise.all(Array.from({ length: 200 }, (_, i) => handle.call('note', i)))
    t.same(
      await handle.call('read'),
      Array.from({ length: 200 }, (_, i) => i),
      node
    )
  }
})

t.test('an idle actor is passivated, never in mid-turn, and wakes with its state', async t => {
  const gate = Promise.withResolvers<void>()
  const destroyed: string[] = []
  const Idle = actor('idle', {
    identity: 'soft',
    idle: 1,
    state: z.object({ n: z.number().default(0) }),
    calls: {
      slow: async ({ state }) => {
        await gate.promise
        return ++state.n
      }
    }
  })
  const Brief = actor('brief', { idle: 1, create: ({ key }) => key, destroy: key => void destroyed.push(key), calls: { touch: () => 1 } })
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  for (const type of [Idle, Brief]) a!.register(type)
  const slow = a!.at(Idle, 'x').call('slow')
  await a!.at(Brief, 'x').call('touch')
  // The check that passivates one actor finds the other in the middle of a turn.
  await until('the brief one to be passivated', () => destroyed.length > 0)
  t.ok(a!.isActive(Idle, 'x'))
  gate.resolve()
  t.equal(await slow, 1)
  await until('the idle one to be passivated', () => !a!.isActive(Idle, 'x'))
  t.equal(await a!.at(Idle, 'x').call('slow'), 2)
})

t.test('the next call reactivates an actor that has stopped', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const type = counter()
  a!.register(type)
  t.equal(await a!.at(type, 'x').call('add', 5), 5)
  await a!.deactivate(type, 'x')
  t.equal(await a!.at(type, 'x').call('add', 1), 1)
})

t.test('an actor in a process of its own is called like any other, calls others, and is restarted when it crashes', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = meshes.runtimes
  for (const r of [a!, b!]) {
    r.register(Echo)
    r.register(Relay)
  }
  const downs: string[] = []
  const Boss = actor('boss', {
    calls: { watch: c => c.monitor(address('echo', 'e')), tie: c => c.link(address('echo', 'e')), crash: () => 'unheard' },
    down: (_, { reason }) => void downs.push(reason),
    async run({ inbox }) {
      for await (const message of inbox) {
        if (message.method === 'crash') throw new Error('out of order')
        await message.handle()
      }
    }
  })
  b!.register(Boss)
  const boss = b!.at(Boss, 'x')
  /** Resolves when `peer` knows that one of its actors is monitored. */
  const watched = (peer: string) => {
    const { promise, resolve } = Promise.withResolvers<void>()
    const { mesh } = meshes.node(peer === 'a' ? 'b' : 'a')
    const { request } = mesh
    mesh.request = async (to, protocol, bytes, options) => {
      const answer = await request(to, protocol, bytes, options)
      if (to === peer && Buffer.from(bytes).includes('$watch')) resolve()
      return answer
    }
    return promise
  }
  const exits: string[] = []
  a!.spawn(Echo, 'e', { greeting: 'hello' }, { onExit: reason => exits.push(reason) })
  const remote = b!.at(Echo, 'e', { node: 'a' })
  t.equal(await remote.call('echo', 'world', soon), 'hello world')
  t.equal(await remote.call('relay', 'loud'), 'LOUD')
  const traceparent = '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01'
  t.same(await remote.call('origin', null, { trace: { traceparent } }), { caller: 'echo/e', traceparent })
  await t.rejects(remote.call('loop', null), DeadlockError)
  await t.rejects(remote.call('fail', null), /out of range/)
  await t.rejects(a!.at(Echo, 'e', { node: 'a' }).call('hang', null, { deadline: 20 }), DeadlineError)
  const pid = await remote.call('pid', null)
  // A process that is starved of CPU reads a call and its cancellation together.
  process.kill(pid, 'SIGSTOP')
  await t.rejects(a!.at(Echo, 'e', { node: 'a' }).call('hang', null, { deadline: 20 }), DeadlineError)
  process.kill(pid, 'SIGCONT')
  t.equal(await remote.call('pid', null), pid, 'what is given up before it can begin takes no turn')
  const known = watched('a')
  await boss.call('watch')
  await known
  t.same(downs, [])
  await t.rejects(remote.call('crash', null), OutcomeUnknownError)
  t.equal(await remote.call('echo', 'again', soon), 'hello again', 'the call waits for the new process')
  t.not(await remote.call('pid', null), pid)
  t.match(exits, [/exit code 3/])
  t.match(downs, [/exit code 3/], 'its monitor is notified')

  const tied = watched('b')
  await boss.call('tie')
  await tied
  await boss.call('crash').catch(() => {})
  await until('its end with an actor that it is linked to', () => exits.length === 2)
  t.match(exits[1], /boss\/x, which it is linked to, ended: boss\/x: out of order/)
  await until('the boss', () => b!.isActive(Boss, 'x'))
  const again = watched('a')
  await boss.call('tie', null, soon)
  await again
  await a!.stop(Echo, 'e')
  await until('the end to be told', () => downs.length === 2)
  t.equal(downs[1], 'it was stopped')
  await t.rejects(remote.call('echo', 'late'), UnreachableError)
})

t.test('any malformed call is refused as malformed', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const { mesh } = meshes.node('b')
  const seed = testSeed()
  t.comment('seed', seed)
  await fc.assert(
    fc.property(fc.uint8Array({ maxLength: 60 }), async bytes => {
      const error = await mesh.request('a', ACTOR_PROTOCOL, bytes).then(
        () => new NotFoundError('answered'),
        e => e
      )
      t.ok(error instanceof MalformedError || error instanceof InvalidParametersError || error instanceof NotFoundError, String(error))
    }),
    { seed }
  )
})

t.test('an actor whose create fails uses no capacity, and the next call creates it again', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  let broken = true
  const type = actor('fragile', {
    create: () => {
      if (broken) throw new NotFoundError('not yet')
      return null
    },
    calls: { ping: () => 'pong' }
  })
  a!.register(type)
  await t.rejects(a!.at(type, 'x').call('ping'), NotFoundError)
  t.notOk(a!.isActive(type, 'x'))
  broken = false
  t.equal(await a!.at(type, 'x').call('ping'), 'pong')
})

t.test('a process that is private to its node accepts no remote calls', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const [a, b] = meshes.runtimes
  const own = processActor<EchoCalls>('own', { process: Echo.process!.process, remote: false })
  for (const r of [a!, b!]) r.register(own)
  const host = a!.spawn(own, 'e', { greeting: 'hello' })
  await t.rejects(b!.at(own, 'e', { node: 'a' }).call('echo', 'x'), AdmissionError)
  t.equal(await host.call('echo', 'x', 'a', soon), 'hello x')
})

t.test('killing an actor that has its own process restarts the process', async t => {
  const [a, b] = (await Meshes.of(t, ['a', 'b'])).runtimes
  a!.register(Echo)
  const host = a!.spawn(Echo, 'e', { greeting: 'hello' })
  const pid = await host.call('pid', null, 'a', soon)
  t.same(await b!.administration.kill(address('echo', 'e')), ['a'])
  await until('a new process', () => host.ready && host.pid !== pid)
})
