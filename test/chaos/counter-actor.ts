// The durable counter that a chaos run deploys. It also remembers which writes it has applied, so that a lost write cannot be hidden by one
// whose outcome its writer never learned.
import { actor } from 'gradmesh'
import { z } from 'zod'

export const Counter = actor('counter', {
  // `applied` has, for each writer, the ranges of consecutive ids in the order in which they were applied.
  state: z.object({
    n: z.number().default(0),
    applied: z.record(z.string(), z.array(z.tuple([z.number(), z.number()]))).default(() => ({}))
  }),
  calls: {
    add({ state }, { writer, id }: { writer: string; id: number }) {
      state.applied[writer] ??= []
      const last = state.applied[writer].at(-1)
      if (last?.[1] === id - 1) last[1] = id
      else state.applied[writer].push([id, id])
      return ++state.n
    },
    read: ({ state }) => state
  }
})
