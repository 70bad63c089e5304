import {
  type ArithmeticEffect,
  type ExchangeStrategy,
  type Group,
  isArithmetic,
  runArithmetic,
  type StrategyEffect,
  type StrategyEvent,
  view
} from '../../training/strategies/index.ts'
import type { SimulatedNetwork } from './network.ts'
import type { Timeline } from './timeline.ts'
import type { SimulatedTrainer, Transfer } from './trainer.ts'

/** The codes of the event kinds in the timeline's hash. */
export const traced = { event: 1, received: 2, message: 3, apply: 4, compute: 5, churn: 6, group: 7 } as const
const eventKinds = ['group', 'gradients', 'landed', 'sent', 'failed', 'message', 'peers', 'freeze', 'leave', 'drain', 'timer', 'idle']

/** The parts of the simulation that the exchange uses. */
export interface ExchangePorts {
  readonly timeline: Timeline
  readonly network: SimulatedNetwork
  readonly strategy: ExchangeStrategy<any>
  trainer(name: string): SimulatedTrainer | undefined
  /** Starts computing the gradients of a step at `time`. */
  compute(trainer: SimulatedTrainer, generation: number, step: number, time: number): void | Promise<void>
  apply(trainer: SimulatedTrainer, step: number, scale: number, time: number, ranks?: readonly number[]): void | Promise<void>
  /** Makes the trainer's current state the one to which a freeze rolls back. */
  commit(trainer: SimulatedTrainer, time: number): void | Promise<void>
  report(trainer: SimulatedTrainer, name: string, value: number): void
  /** The ms that a trainer's main thread spends per byte of an arithmetic effect. */
  readonly byteCost: number
  /** Returns the framing and encryption bytes that a payload adds. */
  overhead(bytes: number): number
}

/** Executes the effects of every trainer's strategy in virtual time. It is the counterpart of a real trainer's exchange executor. */
export class SimulatedExchange {
  /** The number of timers that have fired since a trainer last applied a step. */
  timersSinceStep = 0
  readonly #ports: ExchangePorts

  constructor(ports: ExchangePorts) {
    this.#ports = ports
  }

  /** Delivers an event to a trainer's strategy as soon as the trainer's main thread is free. */
  deliver(trainer: SimulatedTrainer, event: StrategyEvent): void | Promise<void> {
    if (!trainer.alive) return
    const { timeline } = this.#ports
    if (trainer.draining || timeline.now < trainer.busyUntil) {
      trainer.inbox.push(event)
      if (!trainer.draining) this.#drainAt(trainer, trainer.busyUntil)
      return
    }
    return this.#step(trainer, event)
  }

  /** Starts a trainer's strategy in a new group from the last commit, and leaves it the parameters of its local steps. */
  async resumeRound(trainer: SimulatedTrainer, group: Group): Promise<void> {
    const { strategy, timeline } = this.#ports
    const { arenas } = trainer.work
    const { step, arenas: committed } = trainer.committed!
    const local = arenas?.parameters.slice()
    arenas?.parameters.set(committed!.parameters)
    arenas?.state.set(committed!.state)
    const effects = strategy.step(trainer.state, { type: 'group', group, step }, { now: timeline.now, random: trainer.random })
    const { setup = [], steps = [] } = Object.groupBy(effects, effect => (effect.type === 'compute' ? 'steps' : 'setup'))
    await this.#carryOut(trainer, setup, 0, timeline.now)
    arenas?.parameters.set(local!)
    await this.#carryOut(trainer, steps, 0, timeline.now)
  }

  /** Fails every transfer between `trainer` and a peer that has died. */
  failTransfersWith(trainer: SimulatedTrainer, dead: string): void {
    const { timeline } = this.#ports
    const broken: string[] = []
    for (const [id, transfer] of trainer.sends) if (transfer.to === dead) broken.push(id)
    for (const id of broken) trainer.sends.delete(id)
    for (const [id, landing] of trainer.receives) {
      if (landing.from !== dead) continue
      trainer.receives.delete(id)
      broken.push(id)
    }
    for (const id of broken) timeline.at(timeline.now, () => this.deliver(trainer, { type: 'failed', id }))
  }

  #drainAt(trainer: SimulatedTrainer, time: number): void {
    const { era } = trainer
    trainer.draining = true
    this.#ports.timeline.at(time, () => {
      trainer.draining = false
      if (trainer.era !== era && trainer.inbox.length === 0) return
      return this.#drain(trainer)
    })
  }

  async #drain(trainer: SimulatedTrainer): Promise<void> {
    const { timeline } = this.#ports
    while (trainer.alive && trainer.inbox.length > 0) {
      if (timeline.now < trainer.busyUntil) {
        this.#drainAt(trainer, trainer.busyUntil)
        return
      }
      const pending = this.#step(trainer, trainer.inbox.shift()!)
      if (pending !== undefined) await pending
    }
  }

  #step(trainer: SimulatedTrainer, event: StrategyEvent): void | Promise<void> {
    const { strategy, timeline } = this.#ports
    timeline.trace(traced.event, trainer.slot, eventKinds.indexOf(event.type))
    const effects = strategy.step(trainer.state, event, { now: timeline.now, random: trainer.random })
    return this.#carryOut(trainer, effects, 0, timeline.now)
  }

  /** @param time - the time at which the effects before index `from` are complete */
  #carryOut(trainer: SimulatedTrainer, effects: StrategyEffect[], from: number, time: number): void | Promise<void> {
    const { byteCost } = this.#ports
    for (let i = from; i < effects.length; i++) {
      const effect = effects[i]!
      if (isArithmetic(effect)) {
        if (trainer.work.arenas !== undefined) runArithmetic(effect, trainer.work.arenas)
        if (byteCost > 0) {
          time += effect.into.length * 4 * byteCost
          trainer.busyUntil = time
        }
        continue
      }
      const pending = this.#begin(trainer, effect, time)
      if (pending !== undefined) return pending.then(() => this.#carryOut(trainer, effects, i + 1, time))
    }
  }

  #begin(trainer: SimulatedTrainer, effect: Exclude<StrategyEffect, ArithmeticEffect>, time: number): void | Promise<void> {
    const { timeline, network } = this.#ports
    switch (effect.type) {
      case 'receive': {
        const sender = this.#ports.trainer(effect.from)
        if (!sender?.alive) return this.#failAt(time, trainer, effect.id)
        trainer.receives.set(effect.id, {
          from: effect.from,
          into: effect.into,
          known: time + network.latency(trainer.slot, sender.slot)
        })
        const transfer = sender.sends.get(effect.id)
        if (transfer?.to === trainer.name) this.#match(transfer, trainer)
        return
      }
      case 'send': {
        const receiver = this.#ports.trainer(effect.to)
        if (!receiver?.alive) return this.#failAt(time, trainer, effect.id)
        const transfer: Transfer = { id: effect.id, from: trainer, to: effect.to, range: effect.range, ready: time, matched: false }
        trainer.sends.set(effect.id, transfer)
        if (receiver.receives.get(effect.id)?.from === trainer.name) this.#match(transfer, receiver)
        return
      }
      case 'cancel':
        trainer.sends.delete(effect.id)
        trainer.receives.delete(effect.id)
        return
      case 'apply':
        this.timersSinceStep = 0
        return this.#apply(trainer, effect, time)
      case 'commit':
        return this.#ports.commit(trainer, time)
      case 'compute':
        return this.#ports.compute(trainer, effect.generation, effect.step, time)
      case 'message':
        this.#message(trainer, effect.to, effect.body, time)
        return
      case 'report':
        this.#ports.report(trainer, effect.name, effect.value)
        return
      case 'setTimer': {
        const token = {}
        trainer.timers.set(effect.id, token)
        timeline.at(time + effect.delay, () => {
          if (trainer.timers.get(effect.id) !== token) return
          this.timersSinceStep++
          trainer.timers.delete(effect.id)
          return this.deliver(trainer, { type: 'timer', id: effect.id })
        })
        return
      }
      case 'cancelTimer':
        trainer.timers.delete(effect.id)
    }
  }

  /** Reports a failed transfer at `time`, unless the trainer has died or cancelled its pending work by then. */
  #failAt(time: number, trainer: SimulatedTrainer, id: string): void {
    const { era } = trainer
    this.#ports.timeline.at(time, () => (trainer.era === era ? this.deliver(trainer, { type: 'failed', id }) : undefined))
  }

  #apply(trainer: SimulatedTrainer, { step, scale = 1, from, ranks }: Extract<StrategyEffect, { type: 'apply' }>, time: number) {
    const { arenas } = trainer.work
    if (arenas === undefined || from === undefined) return this.#ports.apply(trainer, step, scale, time, ranks)
    // The optimizer reads from the gradients arena, so point that at `from` for this call.
    const { gradients } = arenas
    arenas.gradients = view(arenas, from)
    try {
      return this.#ports.apply(trainer, step, scale, time, ranks)
    } finally {
      arenas.gradients = gradients
    }
  }

  #message(from: SimulatedTrainer, name: string, body: Uint8Array, time: number): void {
    const { timeline, network } = this.#ports
    const to = this.#ports.trainer(name)
    const wire = body.length + this.#ports.overhead(body.length)
    from.accounts.payload += body.length
    from.accounts.wire += wire
    from.accounts.messages++
    if (to === undefined || !to.alive) return
    const fromEra = from.era
    const toEra = to.era
    timeline.at(network.message(from.slot, to.slot, time, wire), () => {
      if (from.era !== fromEra || to.era !== toEra) return
      timeline.trace(traced.message, to.slot, body.length)
      return this.deliver(to, { type: 'message', from: from.name, body })
    })
  }

  /** Schedules a transfer that both sides have posted. It starts once the sender knows of the receive buffer and its card is free. */
  #match(transfer: Transfer, to: SimulatedTrainer): void {
    if (transfer.matched) return
    transfer.matched = true
    const start = Math.max(transfer.ready, to.receives.get(transfer.id)!.known)
    const eras: [number, number] = [transfer.from.era, to.era]
    this.#ports.timeline.at(start, () => this.#leave(transfer, to, eras))
  }

  #leave(transfer: Transfer, to: SimulatedTrainer, eras: [number, number]): void {
    const { timeline, network } = this.#ports
    const { from, id, range } = transfer
    if (!this.#isCurrent(transfer, to, eras)) return
    const payload = range.length * 4
    const bytes = payload + this.#ports.overhead(payload)
    from.accounts.payload += payload
    from.accounts.wire += bytes
    from.accounts.messages++
    from.accounts.transfer(timeline.now, true)
    to.accounts.transfer(timeline.now, true)
    const head = network.leave(from.slot, timeline.now, bytes) + network.latency(from.slot, to.slot)
    const over = () => {
      if (from.era === eras[0]) from.accounts.transfer(timeline.now, false)
      if (to.era === eras[1]) to.accounts.transfer(timeline.now, false)
    }
    timeline.at(head, () => {
      if (!this.#isCurrent(transfer, to, eras)) return over()
      timeline.at(network.enter(from.slot, to.slot, timeline.now, bytes), () => {
        over()
        if (!this.#isCurrent(transfer, to, eras)) return
        const { into } = to.receives.get(id)!
        to.receives.delete(id)
        if (to.work.arenas !== undefined) view(to.work.arenas, into).set(view(from.work.arenas!, range))
        timeline.trace(traced.received, to.slot, range.length)
        // The acknowledgement travels back to the sender.
        timeline.at(timeline.now + network.latency(to.slot, from.slot), () => {
          if (from.era !== eras[0] || from.sends.get(id) !== transfer) return
          from.sends.delete(id)
          return this.deliver(from, { type: 'sent', id })
        })
        return this.deliver(to, { type: 'landed', id })
      })
    })
  }

  #isCurrent(transfer: Transfer, to: SimulatedTrainer, [from, receiver]: [number, number]): boolean {
    const { id } = transfer
    return (
      transfer.from.era === from &&
      to.era === receiver &&
      transfer.from.sends.get(id) === transfer &&
      to.receives.get(id)?.from === transfer.from.name
    )
  }
}
