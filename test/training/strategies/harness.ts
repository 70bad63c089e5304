import assert from 'node:assert/strict'
import type { Rng } from '../../../common/index.ts'
import { Heap, type ScheduledEvent } from '../../../mesh/simulation/heap.ts'
import {
  type Arenas,
  type Group,
  isArithmetic,
  overChannels,
  type Range,
  runArithmetic,
  type StrategyEffect,
  type StrategyEvent,
  view
} from '../../../training/strategies/index.ts'
import { carryOutDouble } from './double.ts'
import { overlap } from './overlap.ts'
import type { WorldInit } from './world-init.ts'

export type { WorldInit } from './world-init.ts'

interface Transfer {
  id: string
  from: string
  to: string
  range: Range
  delivered: boolean
}

export class TestTrainer {
  readonly name: string
  readonly state: any
  readonly rng: Rng
  arenas!: Arenas
  dead = false
  /** Incremented by a group or freeze event. Events of an older epoch never reach the strategy. */
  epoch = 0
  generation = 0
  applied = 0
  /** The applied steps in order, so that a test can assert that none repeats. */
  log: number[] = []
  /** Computation stops after this step. */
  lastStep = Infinity
  reports: { name: string; value: number; time: number }[] = []
  bytesSent = 0
  sends = new Map<string, Transfer>()
  receives = new Map<string, { from: string; into: Range }>()
  timers = new Map<string, ScheduledEvent>()

  constructor(name: string, state: unknown, rng: Rng) {
    this.name = name
    this.state = state
    this.rng = rng
  }
}

/**
 * Simulates trainers with real memory and a virtual clock. A transfer is written only to a posted receive, messages between a pair keep
 * their order, and the seed decides the order of everything else. It also checks the contract: nothing writes to a range that is being sent
 * or received, a transfer is as long as its receive buffer, and nothing is applied after a freeze.
 */
export class World {
  readonly init: WorldInit
  readonly trainers = new Map<string, TestTrainer>()
  time = 0
  readonly #queue = new Heap()
  #order = 0
  #lastMessage = new Map<string, number>()

  constructor(init: WorldInit) {
    this.init = { ...init, strategy: overChannels(init.strategy) }
  }

  /** @param options - replaces some of the strategy's options for this trainer */
  add(name: string, options: WorldInit['options'] = {}): TestTrainer {
    const trainer = new TestTrainer(name, this.init.strategy.create({ ...this.init.options, ...options }), this.init.rng.fork(name))
    this.trainers.set(name, trainer)
    return trainer
  }

  get alive(): TestTrainer[] {
    return [...this.trainers.values()].filter(t => !t.dead)
  }

  /** The state that all trainers have before their first group, as if from a checkpoint. */
  load({ parameters, state }: { parameters: ArrayLike<number>; state?: ArrayLike<number> }): void {
    for (const trainer of this.trainers.values()) {
      const floats = (from: ArrayLike<number>) => {
        const into = this.#floats(from.length)
        into.set(from)
        return into
      }
      Object.assign(trainer, { arenas: { parameters: floats(parameters), ...(state && { state: floats(state) }) } })
    }
  }

  /** Sends the group to every trainer in `names`. Synchronous strategies get exactly these ranks. */
  group(generation: number, names: string[], steps: (name: string) => number, initialMembers: string[] = names): void {
    const members = [...initialMembers].sort().map(trainer => ({ trainer, ...(this.init.nodeOf && { node: this.init.nodeOf(trainer) }) }))
    for (const name of names) {
      const trainer = this.trainers.get(name)!
      this.#void(trainer)
      trainer.generation = generation
      const group = this.#groupOf(name, generation, members)
      const sizes = this.init.strategy.arenas(trainer.state, group)
      trainer.arenas = {
        parameters: trainer.arenas?.parameters ?? this.#floats(group.size),
        optimizer: trainer.arenas?.optimizer ?? this.#floats(group.optimizer),
        gradients: this.#floats(group.size + group.tail),
        outgoing: trainer.arenas?.outgoing?.length === sizes.outgoing ? trainer.arenas.outgoing : this.#floats(sizes.outgoing),
        landing: this.#floats(sizes.landing),
        state: trainer.arenas?.state ?? this.#floats(sizes.state)
      }
      trainer.applied = steps(name)
    }
    for (const name of names) this.give(name, { type: 'group', group: this.#groupOf(name, generation, members), step: steps(name) })
  }

  freeze(name: string): void {
    const trainer = this.trainers.get(name)!
    this.#void(trainer)
    this.give(name, { type: 'freeze' })
  }

  kill(name: string): void {
    const trainer = this.trainers.get(name)!
    trainer.dead = true
    this.#void(trainer)
  }

  give(name: string, event: StrategyEvent): void {
    const trainer = this.trainers.get(name)!
    if (trainer.dead) return
    const effects = this.init.strategy.step(trainer.state, event, { now: this.time, random: trainer.rng })
    for (const effect of effects) this.#carryOut(trainer, effect, event)
  }

  /** Runs until `done` is true or no events are left. Returns whether `done` became true. */
  run(done: () => boolean = () => false, limit = 5_000_000): boolean {
    for (let i = 0; !done(); i++) {
      assert.ok(i < limit, 'the world never comes to rest')
      const next = this.#queue.pop()
      if (next === undefined) return done()
      this.time = next.time
      next.run()
    }
    return true
  }

  at(delay: number, run: () => void): ScheduledEvent {
    return this.#when(this.time + delay, run)
  }

  /** Events at the same time keep their order, which rounding would break if each were scheduled by a delay. */
  #when(time: number, run: () => void): ScheduledEvent {
    const moment = { time, sequence: this.#order++, run }
    this.#queue.push(moment)
    return moment
  }

  #groupOf(self: string, generation: number, members: { trainer: string }[]): Group {
    const { size, tail = 0, optimizer = 0, statistics = 0, matrices = [], tensors = [], counts = false, buckets = [0] } = this.init
    const rank = members.findIndex(m => m.trainer === self)
    return {
      job: 'test',
      generation,
      self,
      members,
      rank,
      size,
      tail,
      optimizer,
      statistics,
      matrices,
      tensors,
      counts,
      buckets
    }
  }

  #floats(length: number): Float32Array {
    return this.init.double === true ? (new Float64Array(length) as unknown as Float32Array) : new Float32Array(length)
  }

  #delay(mean: number): number {
    return -mean * Math.log(1 - this.init.rng.float())
  }

  #lost(): boolean {
    return this.init.loss !== undefined && this.init.rng.float() < this.init.loss
  }

  #void(trainer: TestTrainer): void {
    trainer.epoch++
    trainer.sends.clear()
    trainer.receives.clear()
    trainer.timers.clear()
  }

  #carryOut(trainer: TestTrainer, effect: StrategyEffect, event: StrategyEvent): void {
    const { name } = trainer
    if (isArithmetic(effect)) {
      this.#free(trainer, effect.into, `${effect.type} into`)
      if (this.init.double === true) carryOutDouble(effect, trainer.arenas)
      else runArithmetic(effect, trainer.arenas)
      return
    }
    switch (effect.type) {
      case 'receive': {
        assert.ok(!trainer.receives.has(effect.id), `${name} names ${effect.id} twice`)
        view(trainer.arenas, effect.into)
        for (const other of trainer.receives.values()) if (overlap(other.into, effect.into)) assert.fail(`${name} names a range twice`)
        trainer.receives.set(effect.id, { from: effect.from, into: effect.into })
        const from = this.trainers.get(effect.from)
        if (from?.sends.has(effect.id)) this.#transfer(from.sends.get(effect.id)!)
        return
      }
      case 'send': {
        assert.ok(!trainer.sends.has(effect.id), `${name} sends ${effect.id} twice`)
        view(trainer.arenas, effect.range)
        const transfer = { id: effect.id, from: name, to: effect.to, range: effect.range, delivered: false }
        trainer.sends.set(effect.id, transfer)
        if (this.trainers.get(effect.to)?.receives.has(effect.id)) this.#transfer(transfer)
        return
      }
      case 'cancel':
        trainer.sends.delete(effect.id)
        trainer.receives.delete(effect.id)
        return
      case 'apply': {
        assert.notEqual(event.type, 'freeze', 'applied after a freeze')
        assert.equal(effect.step, trainer.applied + 1, `${name} applies steps in order`)
        this.#free(trainer, { arena: 'parameters', offset: 0, length: trainer.arenas.parameters.length }, 'apply')
        trainer.applied = effect.step
        trainer.log.push(effect.step)
        const { gradients } = trainer.arenas
        if (effect.from !== undefined) trainer.arenas.gradients = view(trainer.arenas, effect.from)
        this.init.engine.apply(trainer, effect.step, effect.scale ?? 1, effect.ranks)
        trainer.arenas.gradients = gradients
        return
      }
      case 'commit':
        assert.equal(effect.step, trainer.applied, `${name} commits what it applied`)
        this.init.engine.commit?.(trainer, effect.step)
        return
      case 'compute': {
        const whole: Range = { arena: 'gradients', offset: 0, length: trainer.arenas.gradients.length }
        this.#free(trainer, whole, 'compute')
        const { epoch } = trainer
        if (effect.step > trainer.lastStep) {
          // Asynchronous jobs report this.
          const { generation, step } = effect
          if (!this.init.strategy.synchronous)
            this.at(0, () => trainer.epoch === epoch && this.give(name, { type: 'idle', generation, step }))
          return
        }
        const { computeDelay, computeTime = () => 1, buckets = [0] } = this.init
        const time = computeDelay?.(trainer, effect.step) ?? this.#delay(computeTime(name))
        let all = new Float32Array()
        const bucket = (i: number) => {
          if (trainer.epoch !== epoch) return
          const { gradients } = trainer.arenas
          const [from, end] = [buckets[i], buckets[i - 1] ?? gradients.length]
          this.#free(trainer, { arena: 'gradients', offset: i === 0 ? 0 : from, length: end - (i === 0 ? 0 : from) }, 'compute')
          if (i === 0) {
            this.init.engine.gradients(trainer, effect.step)
            if (from > 0) {
              all = gradients.slice()
              gradients.fill(Number.NaN, 0, from)
            }
          } else gradients.set(all.subarray(from, end), from)
          if (from > 0) {
            this.at(time / buckets.length, () => bucket(i + 1))
            this.give(name, { type: 'ready', generation: effect.generation, step: effect.step, from })
            return
          }
          this.give(name, {
            type: 'gradients',
            generation: effect.generation,
            step: effect.step,
            samples: this.init.samples?.(trainer, effect.step) ?? 1,
            rate: this.init.rate ?? 1,
            last: effect.step === trainer.lastStep,
            ...(this.init.sharers && { sharers: this.init.sharers })
          })
        }
        this.at(time / buckets.length, () => bucket(0))
        return
      }
      case 'message': {
        const pair = `${name}>${effect.to}`
        const body = effect.body.slice()
        const { epoch } = trainer
        const time = Math.max(this.time + this.#delay(this.init.latency ?? 0.1), this.#lastMessage.get(pair) ?? 0)
        this.#lastMessage.set(pair, time)
        if (this.#lost()) return
        this.#when(time, () => {
          if (trainer.epoch === epoch) this.give(effect.to, { type: 'message', from: name, body })
        })
        return
      }
      case 'report':
        trainer.reports.push({ name: effect.name, value: effect.value, time: this.time })
        return
      case 'setTimer': {
        const timer = this.at(effect.delay, () => {
          if (trainer.timers.get(effect.id) !== timer) return
          trainer.timers.delete(effect.id)
          this.give(name, { type: 'timer', id: effect.id })
        })
        trainer.timers.set(effect.id, timer)
        return
      }
      case 'cancelTimer':
        trainer.timers.delete(effect.id)
    }
  }

  /** Asserts that nothing else reads or writes `range` of `trainer`. */
  #free(trainer: TestTrainer, range: Range, what: string): void {
    for (const send of trainer.sends.values()) {
      // A peer that has received the bytes no longer reads them, even if its receipt is still in flight.
      if (!send.delivered && overlap(send.range, range)) assert.fail(`${trainer.name}: ${what} a range that is being sent as ${send.id}`)
    }
    for (const [id, receive] of trainer.receives) {
      if (overlap(receive.into, range)) assert.fail(`${trainer.name}: ${what} a range where ${id} shall land`)
    }
  }

  #transfer(transfer: Transfer): void {
    const from = this.trainers.get(transfer.from)!
    const to = this.trainers.get(transfer.to)!
    const target = to.receives.get(transfer.id)!
    const epochs = [from.epoch, to.epoch]
    assert.equal(target.from, transfer.from, 'a transfer comes from the peer that the receive was posted for')
    assert.equal(target.into.length, transfer.range.length, `${transfer.id} is as long as its landing`)
    this.at(this.#delay(this.init.transfer ?? this.init.latency ?? 0.1), () => {
      if (from.epoch !== epochs[0] || to.epoch !== epochs[1] || !from.sends.has(transfer.id) || !to.receives.has(transfer.id)) return
      to.receives.delete(transfer.id)
      if (this.#lost()) {
        from.sends.delete(transfer.id)
        this.give(from.name, { type: 'failed', id: transfer.id })
        this.give(to.name, { type: 'failed', id: transfer.id })
        return
      }
      transfer.delivered = true
      this.#free(to, target.into, `${transfer.id} lands in`)
      view(to.arenas, target.into).set(view(from.arenas, transfer.range))
      from.bytesSent += transfer.range.length * 4
      // The receipt has its own latency.
      this.at(this.#delay(this.init.latency ?? 0.1), () => {
        if (from.epoch !== epochs[0] || from.sends.get(transfer.id) !== transfer) return
        from.sends.delete(transfer.id)
        this.give(from.name, { type: this.#lost() ? 'failed' : 'sent', id: transfer.id })
      })
      this.give(to.name, { type: 'landed', id: transfer.id })
    })
  }
}
