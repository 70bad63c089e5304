import type { Guard } from '../../training/plugins/index.ts'
import {
  type Arena,
  type ExchangeStrategy,
  isArithmetic,
  type Range,
  type StrategyEffect,
  type StrategyEvent
} from '../../training/strategies/index.ts'

interface Transfer {
  peer: string
  range: Range
  /** Whether the receiver has the data. The sent range is free from then on, although the sender may not know it yet. */
  delivered?: boolean
}

/** What a trainer's strategy has asked for in its current generation. */
interface Trainer {
  name: string
  sizes: Record<Arena, number>
  applied: number
  frozen: boolean
  sends: Map<string, Transfer>
  receives: Map<string, Transfer>
}

const overlaps = (a: Range, b: Range) =>
  a.arena === b.arena && Math.max(a.offset, b.offset) < Math.min(a.offset + a.length, b.offset + b.length)
const text = ({ arena, offset, length }: Range) => `${arena}[${offset}, ${offset + length})`
const whole = ({ sizes }: Trainer, arena: Arena): Range => ({ arena, offset: 0, length: sizes[arena] })

/**
 * Wraps a strategy for one simulated run, and checks the events and effects of all its trainers against the rules in strategy.ts. On a real
 * network, breaking one of them corrupts parameters only under an unlucky timing.
 *
 * @param strategy - one that emits plain transfers; see `overChannels`
 */
export function withContract(strategy: ExchangeStrategy<any>, guard: Guard): ExchangeStrategy<any> {
  const byState = new WeakMap<object, Trainer>()
  const byName = new Map<string, Trainer>()

  function observe(state: object, event: StrategyEvent): void {
    if (event.type === 'group') {
      const { group } = event
      const sizes = {
        ...strategy.arenas(state, group),
        parameters: group.size,
        gradients: group.size + group.tail,
        optimizer: group.optimizer
      }
      const trainer = { name: group.self, sizes, applied: event.step, frozen: false, sends: new Map(), receives: new Map() }
      byState.set(state, trainer)
      byName.set(trainer.name, trainer)
    }
    const trainer = byState.get(state)
    if (trainer === undefined) return
    if (event.type === 'freeze') Object.assign(trainer, { frozen: true, sends: new Map(), receives: new Map() })
    if (event.type === 'landed') {
      const send = byName.get(trainer.receives.get(event.id)?.peer ?? '')?.sends.get(event.id)
      if (send !== undefined) send.delivered = true
    }
    if (event.type === 'landed' || event.type === 'failed') trainer.receives.delete(event.id)
    if (event.type === 'sent' || event.type === 'failed') trainer.sends.delete(event.id)
  }

  function checkFree({ sends, receives }: Trainer, range: Range, by: string): void {
    for (const [id, send] of sends) {
      if (!send.delivered && overlaps(send.range, range))
        guard.fail(`changes ${text(range)} with '${by}' while it is being sent as '${id}'`)
    }
    for (const [id, receive] of receives) {
      if (overlaps(receive.range, range)) guard.fail(`changes ${text(range)} with '${by}' while '${id}' is being received into it`)
    }
  }

  function checkTransfer(trainer: Trainer, role: 'sends' | 'receives', id: string, transfer: Transfer): void {
    const { arena, offset, length } = transfer.range
    if (!(offset >= 0 && length >= 0 && offset + length <= trainer.sizes[arena])) {
      guard.fail(`${role} ${text(transfer.range)}, but that arena has ${trainer.sizes[arena]} floats; see arenas()`)
    }
    if (trainer[role].has(id)) guard.fail(`uses the id '${id}' again before that transfer has ended`)
    const other = byName.get(transfer.peer)?.[role === 'sends' ? 'receives' : 'sends'].get(id)
    if (other?.peer === trainer.name && !other.delivered && other.range.length !== length) {
      guard.fail(`${role} ${length} floats as '${id}', but the other trainer gave ${other.range.length}`)
    }
    trainer[role].set(id, transfer)
  }

  function check(trainer: Trainer, effect: StrategyEffect): void {
    if (isArithmetic(effect)) checkFree(trainer, effect.into, effect.type)
    else if (effect.type === 'compute') checkFree(trainer, whole(trainer, 'gradients'), 'compute')
    else if (effect.type === 'send') checkTransfer(trainer, 'sends', effect.id, { peer: effect.to, range: effect.range })
    else if (effect.type === 'receive') {
      checkFree({ ...trainer, sends: new Map() }, effect.into, 'receive')
      checkTransfer(trainer, 'receives', effect.id, { peer: effect.from, range: effect.into })
    } else if (effect.type === 'cancel') {
      trainer.sends.delete(effect.id)
      trainer.receives.delete(effect.id)
    } else if (effect.type === 'apply') {
      if (trainer.frozen) guard.fail('applies a step after a freeze')
      if (effect.step !== trainer.applied + 1) guard.fail(`applies step ${effect.step} after step ${trainer.applied}`)
      checkFree(trainer, whole(trainer, 'parameters'), 'apply')
      trainer.applied = effect.step
    } else if (effect.type === 'commit' && effect.step !== trainer.applied) {
      guard.fail(`commits step ${effect.step}, but has applied ${trainer.applied}`)
    }
  }

  return {
    ...strategy,
    create(options) {
      const state = strategy.create(options)
      return typeof state === 'object' && state !== null ? state : guard.fail('must return an object from create()')
    },
    // A checkpoint goes through a JSON file.
    checkpoint: state => JSON.parse(JSON.stringify({ ...(strategy.checkpoint(state) as object) })),
    step(state, event, env) {
      observe(state, event)
      const effects = strategy.step(state, event, env)
      const trainer = byState.get(state)
      if (trainer !== undefined) for (const effect of effects) check(trainer, effect)
      return effects
    }
  }
}
