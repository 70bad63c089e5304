import t from 'tap'
import { z } from 'zod'
import { actor } from '../../../../actors/runtime/index.ts'
import { fromWireError } from '../../../../common/index.ts'
import { world } from './world.ts'

function refuse(_: unknown, name: string): void {
  throw fromWireError({ name, message: 'not now', retryable: true })
}

const Inner = actor('inner', { calls: { charge: () => {}, refuse } })
const Outer = actor('outer', {
  state: z.object({ n: z.number().default(0) }),
  calls: {
    refuse,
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
    await t.rejects(outer.call('refuse', name), { name }, 'a handler can refuse a call')
  }
  for (const name of ['InvalidParametersError', 'DeadlockError']) {
    await t.rejects(outer.call('chargeAndRelay', name), wrapped(name))
    for (const method of ['relay', 'chargeAndRefuse'] as const) await t.rejects(outer.call(method, name), { name })
  }
})
