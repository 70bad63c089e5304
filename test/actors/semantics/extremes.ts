// Gives the actor of subject.ts methods that reach the limits of the runtime, or that change the state after their turn.
import { z } from 'zod'
import { definitionOf, type Program, perform, type Step } from './subject.ts'

const KIB = 1024
const MIB = 1024 * KIB
const NEVER = { after: 1e9, call: 'perform', argument: [] }

/** Returns a text that is a little shorter or longer than a limit. */
const textNear = (limit: number, isOver: boolean) => 'x'.repeat(isOver ? limit + 1 : limit - KIB)
const childOf = (context: any) => context.at({ name: context.actor }, `${context.key}-child`)

/** Each function stays within a limit or exceeds it. */
export const LIMITS: Record<string, (context: any, isOver: boolean) => unknown> = {
  result: (_, isOver) => textNear(3 * MIB, isOver),
  'type of a result': (_, isOver) => (isOver ? new ArrayBuffer(1) : new Float64Array(MIB)),
  argument: (context, isOver) => childOf(context).call('measure', textNear(3 * MIB, isOver)),
  // A state just below the limit would slow down the rest of the history.
  state: ({ state }, isOver) => {
    state.large = isOver ? textNear(32 * MIB, true) : textNear(MIB, false)
  },
  event: ({ emit }, isOver) => emit('said', textNear(256 * KIB, isOver)),
  'argument of a timer': ({ schedule }, isOver) => schedule('large', { ...NEVER, argument: textNear(16 * KIB, isOver) }),
  'name of a timer': ({ schedule }, isOver) => schedule('t'.repeat(isOver ? 129 : 128), NEVER),
  'number of timers': ({ schedule }, isOver) => {
    for (let i = 0; i < (isOver ? 257 : 240); i++) schedule(`t${i}`, NEVER)
  },
  depth: ({ state }, isOver) => {
    state.deep = Array.from({ length: isOver ? 1501 : 1500 }).reduce(inner => [inner], 0)
  },
  'cut string': ({ state }, isOver) => {
    state['😀'.slice(0, isOver ? 1 : 2)] = '🥳'.slice(0, isOver ? 1 : 2)
    return state
  },
  cycle: (context, isOver) => (isOver ? context.at({ name: context.actor }, context.key) : childOf(context)).call('measure', ''),
  method: (context, isOver) => childOf(context).call(isOver ? 'absent' : 'measure', '')
}

/** The actors in this process whose late steps are still to come. */
const waiting = new Set<string>()

export function extendedDefinitionOf(program: Program, version: number, identity: 'soft' | 'fenced') {
  const definition = definitionOf(program, version, identity)
  const calls = {
    ...definition.calls,
    async approach(context: any, { limit, isOver }: { limit: string; isOver: boolean }) {
      context.state.approached = limit
      return await LIMITS[limit]!(context, isOver)
    },
    measure: (_: unknown, text: string) => text.length,
    /** The steps must not wait for anything. */
    performLater(context: any, { steps, passivates }: { steps: Step[]; passivates: boolean }) {
      const name = `${context.actor}/${context.key}`
      waiting.add(name)
      setTimeout(() => {
        // Outside a turn, `schedule` commits at once and may throw. The state that later calls find shows that.
        perform(context, steps, async () => {}).catch(() => {})
        if (passivates) context.passivate()
        waiting.delete(name)
      }, 10)
    },
    isWaiting: ({ actor, key }: any) => waiting.has(`${actor}/${key}`),
    performByTimer: ({ schedule }: any, argument: Step[]) => schedule('at once', { after: 0, call: 'perform', argument }),
    rest: ({ passivate }: any) => passivate()
  }
  return { ...definition, events: { said: z.string() }, calls }
}
