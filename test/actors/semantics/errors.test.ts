import t from 'tap'
import { z } from 'zod'
import { actor } from '../../../actors/index.ts'
import { fromWireError, NotFoundError } from '../../../common/index.ts'
import { world } from './world.ts'

function refuse(_: unknown, name: string): void {
  throw fromWireError({ name, message: 'not now', retryable: true })
}

const Inner = actor('inner', { calls: { charge: () => {}, refuse } })
const Outer = actor('outer', {
  state: z.object({ n: z.number().default(0) }),
  calls: {
    refuse,
    flood({ schedule }) {
      for (let i = 0; i < 300; i++) schedule(`${i}`, { after: 1e6, call: 'flood' })
    },
    relay: ({ at }, name: string) => at(Inner, 'a').call('refuse', name),
    async chargeAndRelay({ at }, name: string) {
      await at(Inner, 'a').call('charge')
      await at(Inner, 'a').call('refuse', name)
    },
    async chargeAndRefuse({ at }, name: string) {
      await at(Inner, 'a').call('charge')
      refuse(null, name)
    },
    async *commitAndRefuse({ state }, name: string) {
      yield ++state.n
      refuse(null, name)
    }
  }
})

t.test('a turn that may have had effects does not answer that nothing was executed', async t => {
  const outer = (await world(t, Inner, Outer)).remote(Outer)
  const wrapped = (name: string) => ({ name: 'ActorError', retryable: false, message: new RegExp(`threw ${name}: not now`) })
  for (const name of ['OverloadedError', 'UnreachableError', 'NotDeliveredError', 'NoQuorumError']) {
    for (const method of ['relay', 'chargeAndRelay', 'chargeAndRefuse'] as const) await t.rejects(outer.call(method, name), wrapped(name))
    const items = outer.stream('commitAndRefuse', name)[Symbol.asyncIterator]()
    await items.next()
    await t.rejects(items.next(), wrapped(name))
    t.equal(await outer.call('relay', name).catch(error => error.cause), undefined, 'nor do its details')
    await t.rejects(outer.call('refuse', name), { name }, 'a handler can refuse a call')
  }
  await t.rejects(outer.call('flood'), { name: 'ActorError', message: /at most 256 timers/ })
  for (const name of ['InvalidParametersError', 'DeadlockError']) {
    await t.rejects(outer.call('chargeAndRelay', name), wrapped(name))
    for (const method of ['relay', 'chargeAndRefuse'] as const) await t.rejects(outer.call(method, name), { name })
  }
})

t.test('the fields of an error reach a caller on another node, also through a relay and a stream', async t => {
  class Declined extends Error {
    override name = 'Declined'
    code = 51
    card = { last: [4, 2] }
    self = this
    huge = 'x'.repeat(100_000)
  }
  const Bank = actor('bank', {
    calls: {
      pay: () => Promise.reject(new Declined('no funds')),
      find: () => Promise.reject(Object.assign(new NotFoundError('no account'), { account: 7 })),
      relay: ({ at }): Promise<unknown> => at<{ pay(): void }, never>({ name: 'bank' }, 'other').call('pay'),
      async *each() {
        yield 1
        throw new Declined('no funds')
      }
    }
  })
  const bank = (await world(t, Bank)).remote(Bank)
  const items = bank.stream('each')[Symbol.asyncIterator]()
  await items.next()
  for (const failing of [() => items.next(), () => bank.call('pay'), () => bank.call('relay')]) {
    const { name, cause } = await failing().catch(error => error)
    t.strictSame([name, cause.message, { ...cause }], ['ActorError', 'no funds', { name: 'Declined', code: 51, card: { last: [4, 2] } }])
  }
  await t.rejects(bank.call('find'), { name: 'NotFoundError', account: 7 })
})

t.test('details from another process cannot replace the standard members of an error', async t => {
  const details = JSON.parse('{"fields":{"__proto__":{},"toString":1,"retryable":true,"exitCode":0,"code":1},"cause":{"name":{}}}')
  const error = fromWireError({ name: 'NotFoundError', message: 'gone', retryable: false, details })
  t.ok(error instanceof NotFoundError)
  t.same(
    [String(error), error.retryable, error.exitCode, error.cause, (error as any).code],
    ['NotFoundError: gone', false, 2, undefined, 1]
  )
})

t.test('two actors that call each other at once say what they wait for', async t => {
  const both = Promise.withResolvers<void>()
  let begun = 0
  const Peer = actor('peer', {
    calls: {
      get: () => 1,
      async ask({ at }, other: string) {
        if (++begun === 2) both.resolve()
        await both.promise
        await at<{ get(): number }, never>({ name: 'peer' }, other).call('get')
      }
    }
  })
  const { runtime, remote } = await world(t, Peer)
  const [one, two] = [remote(Peer), runtime.at(Peer, 'two')]
  const calls = [one.call('ask', two.key, { deadline: 2500 }), two.call('ask', one.key, { deadline: 2500 })]
  await t.rejects(Promise.all(calls), {
    name: 'DeadlineError',
    message: /is waiting for peer\/\w+\.get, so the actors wait for each other/
  })
})

t.test('create beside state gets a warning', async t => {
  const warnings = t.capture(process, 'emitWarning')
  actor('both', { state: z.object({}), create: () => ({}), calls: {} })
  t.match(warnings(), [{ args: [/create\(\) is never called.*initial/] }])
})
