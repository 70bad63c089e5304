import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { z } from 'zod'
import { actor } from '../../../actors/index.ts'
import { world } from './world.ts'

const styles = {
  'an ordinary actor': {},
  'a reentrant actor': { reentrant: true },
  'a run loop': {
    async run({ inbox }: any) {
      for await (const message of inbox) await message.handle()
    }
  },
  'a run loop that takes messages ahead': {
    async run({ inbox }: any) {
      for await (const message of inbox) void message.handle()
    }
  }
}

for (const [name, style] of Object.entries(styles)) {
  t.test(`in ${name}, a timer that becomes due during a turn does not fire if that turn cancels or replaces it`, async t => {
    const Order = actor('order', {
      ...style,
      identity: 'soft',
      state: z.object({ fired: z.array(z.string()).default([]) }),
      calls: {
        open({ schedule }) {
          for (const name of ['cancelled', 'replaced', 'kept']) schedule(name, { after: 10, call: 'fire', argument: name })
        },
        async pay({ schedule, unschedule }) {
          unschedule('cancelled')
          schedule('replaced', { after: 3_600_000, call: 'fire', argument: 'later' })
          await sleep(50)
        },
        fire: ({ state }, name: string) => void state.fired.push(name),
        fired: ({ state }) => state.fired
      }
    })
    const order = (await world(t, Order)).runtime.at(Order, 'x', { node: 'a' })
    await Promise.all([order.call('open'), order.call('pay')])
    t.same(await order.call('fired'), ['kept'])
  })
}
