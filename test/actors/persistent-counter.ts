import type { Test } from 'tap'
import { z } from 'zod'
import { actor } from '../../actors/index.ts'
import { Meshes } from './meshes.ts'

/** A fenced actor with everything that the tests of persistent state need. */
export const Counter = actor('counter', {
  state: z.object({ n: z.number().default(0), log: z.array(z.string()).default([]) }),
  calls: {
    add: ({ state }, by: number) => {
      state.n += by
      return state.n
    },
    get: ({ state }) => state.n,
    async *grow({ state }) {
      yield ++state.n
    },
    fail: ({ state }) => {
      state.n = 1e6
      throw new RangeError('no')
    },
    note: ({ state }, text: string) => {
      state.log.push(text)
      return state.log.length
    },
    soon: (context, after: number) => context.schedule('later', { after, call: 'add', argument: 100 }),
    epoch: ({ epoch }) => epoch,
    end: context => {
      context.state.n++
      context.erase()
    },
    fail_to_end: context => {
      context.erase()
      throw new RangeError('no')
    }
  }
})

/** A fenced actor with a loop. @param onBegin - called when the loop starts */
export function looping(onBegin: () => void) {
  return actor('looping', {
    state: z.object({ n: z.number().default(0) }),
    calls: { get: ({ state }) => state.n },
    run: async ({ inbox }) => {
      onBegin()
      for await (const message of inbox) await message.handle()
    }
  })
}

/** Creates nodes that have registered the counter. */
export async function mesh(t: Test, ...peers: string[]) {
  const meshes = await Meshes.of(t, peers)
  for (const r of meshes.runtimes) r.register(Counter)
  return meshes
}
