import type { Rng } from '../../common/index.ts'
import { Accounts } from './accounts.ts'
import { type ChurnEvent, nextChurn } from './churn.ts'
import { createDelays } from './delays.ts'
import { type SimulatedExchange, traced } from './exchange.ts'
import { byteTime, type NetworkSpec } from './network.ts'
import type { Timeline } from './timeline.ts'
import { SimulatedTrainer, type Snapshot } from './trainer.ts'
import type { SimulationInit } from './types.ts'

/** A leaver may hand on what it holds for so long, virtual ms. */
const LEAVE = 5000
const DETECTION = 1500

export interface PopulationPorts {
  readonly init: SimulationInit
  readonly timeline: Timeline
  readonly random: Rng
  readonly network: NetworkSpec
  readonly exchange: SimulatedExchange
  /** Whether the run has trained its last sample. */
  over(): boolean
  /** A trainer is gone. */
  removed(trainer: SimulatedTrainer): void
  /** Nobody is left and nobody will come. */
  extinct(): void
  /** Everybody who had parameters of the run is gone: it goes back to the last checkpoint. @returns what that holds; undefined where there is none */
  goBack(): Checkpoint | undefined
}

/** What trainers begin anew from. */
export interface Checkpoint extends Snapshot {
  /** What the strategy keeps besides arenas. */
  strategy: unknown
}

/** Who lives, and what groups they are told of: the part of the mesh and of the job's actor. */
export class Population {
  readonly trainers = new Map<string, SimulatedTrainer>()
  readonly gone: SimulatedTrainer[] = []
  /** Deaths, leaves and newcomers. */
  churned = 0
  generation = 0
  readonly #ports: PopulationPorts
  readonly #slots = new Map<number, { lives: number; random: Rng }>()
  #founders: string[] = []
  /** Newcomers that a list of churn has yet to bring. */
  #toCome = 0
  #alive: SimulatedTrainer[] = []
  #ranks: string[] = []
  #regrouping = false

  constructor(ports: PopulationPorts) {
    this.#ports = ports
  }

  begin(): void {
    const { init, timeline } = this.#ports
    for (let slot = 0; slot < init.trainers; slot++) this.#open(slot)
    this.#founders = this.alive.map(t => t.name)
    timeline.at(0, () => this.#group(this.alive, 0))
    if (init.churn !== undefined && 'events' in init.churn) {
      this.#toCome = init.churn.events.filter(e => e.event === 'join').length
      for (const event of init.churn.events) timeline.at(event.time, () => this.#happen(event))
    }
  }

  get alive(): readonly SimulatedTrainer[] {
    return this.#alive
  }

  /** All that ever were. */
  get all(): SimulatedTrainer[] {
    return [...this.trainers.values(), ...this.gone]
  }

  /** Names of the ranks of the present generation, in their order. */
  get ranks(): readonly string[] {
    return this.#ranks
  }

  /** A trainer in a slot; its name is used once. */
  #open(slot: number): SimulatedTrainer {
    const { init, random, timeline } = this.#ports
    const known = this.#slots.get(slot) ?? { lives: 0, random: random.fork(`churn/${slot}`) }
    known.lives++
    this.#slots.set(slot, known)
    const width = String(Math.max(init.trainers - 1, slot)).length
    const name = `t${String(slot).padStart(width, '0')}${known.lives === 1 ? '' : `.${known.lives}`}`
    const trainer = new SimulatedTrainer({
      name,
      slot,
      state: init.strategy.create(init.options ?? {}),
      random: random.fork(`trainer/${name}`),
      delays: createDelays(init.delay ?? { model: 'constant' }, slot, random.fork(`delay/${name}`), init.delayTrace),
      work: init.workload.open(),
      accounts: new Accounts(timeline.now)
    })
    this.trainers.set(name, trainer)
    this.#alive.push(trainer)
    if (init.churn !== undefined && 'mtbf' in init.churn) {
      const event = nextChurn(init.churn, slot, true, timeline.now, known.random)
      timeline.at(event.time, () => this.#happen(event))
    }
    return trainer
  }

  /** Tells trainers of a group: the founders of a run, or the ranks of the next generation. */
  #group(members: readonly SimulatedTrainer[], step: number): void {
    const { init, timeline } = this.#ports
    const { synchronous } = init.strategy
    this.generation++
    timeline.trace(traced.group, members.length, this.generation)
    const names = synchronous ? members.map(t => t.name).sort() : this.#founders
    this.#ranks = names
    for (const trainer of members) {
      trainer.holding = true
      this.#enter(trainer, names, step)
    }
    if (!synchronous) for (const trainer of members) this.#tellPeers(trainer, [])
  }

  #enter(trainer: SimulatedTrainer, names: string[], step: number): void {
    const { init, timeline, exchange } = this.#ports
    const { size, tail, optimizer, statistics = 0, matrices = [] } = init.workload
    const members = names.map(name => ({ trainer: name }))
    trainer.grouped = true
    trainer.generation = this.generation
    trainer.work.resize(init.strategy.arenas(trainer.state, { size, tail, optimizer, members, statistics, matrices }))
    if (init.strategy.rounds === true) trainer.commit()
    const rank = names.indexOf(trainer.name)
    const { generation } = this
    const sizes = { size, tail, optimizer, statistics, matrices }
    const group = { job: 'simulation', generation, self: trainer.name, members, rank, ...sizes }
    const { era } = trainer
    timeline.at(timeline.now, () => (trainer.era === era ? exchange.give(trainer, { type: 'group', group, step }) : undefined))
  }

  #tellPeers(trainer: SimulatedTrainer, dead: string[]): void {
    const { timeline, exchange } = this.#ports
    const alive = this.#alive.map(t => t.name)
    timeline.at(timeline.now, () => exchange.give(trainer, { type: 'peers', alive, dead }))
  }

  #happen({ event, slot }: ChurnEvent): void {
    const { init, timeline } = this.#ports
    const { churn, detection = DETECTION, strategy } = init
    const present = this.#alive.find(t => t.slot === slot)
    if (event === 'join') this.#toCome--
    if (this.#ports.over() || (event === 'join') === (present !== undefined)) return
    this.churned++
    timeline.trace(traced.churn, slot, event.length)
    if (event === 'join') {
      const trainer = this.#open(slot)
      if (strategy.synchronous) this.#regroupAt(timeline.now + detection)
      else {
        this.#enter(trainer, this.#founders, 0)
        for (const other of this.#alive) this.#tellPeers(other, [])
        this.#beginAnewAt(timeline.now + detection)
      }
    } else if (event === 'leave' && !strategy.synchronous) {
      this.#leave(present!)
    } else {
      this.#remove(present!)
      if (churn === undefined || !('mtbf' in churn)) return
      const next = nextChurn(churn, slot, false, timeline.now, this.#slots.get(slot)!.random)
      timeline.at(next.time, () => this.#happen(next))
    }
  }

  /** Hands on what must not be lost, then goes. */
  #leave(trainer: SimulatedTrainer): void {
    const { init, timeline, exchange } = this.#ports
    trainer.leaving = true
    const until = timeline.now + LEAVE
    timeline.at(timeline.now, () => exchange.give(trainer, { type: 'leave' }))
    const look = () => {
      if (!trainer.alive) return
      if (init.strategy.settled(trainer.state) || timeline.now >= until) this.#remove(trainer)
      else timeline.at(timeline.now + 10, look)
    }
    timeline.at(timeline.now + 10, look)
  }

  #remove(trainer: SimulatedTrainer): void {
    const { init, timeline, exchange } = this.#ports
    const { detection = DETECTION, strategy, churn } = init
    this.#ports.removed(trainer)
    trainer.void(timeline.now)
    trainer.alive = false
    this.trainers.delete(trainer.name)
    this.#alive = this.#alive.filter(t => t !== trainer)
    this.gone.push(trainer)
    const drawn = churn !== undefined && 'mtbf' in churn
    if (this.#alive.length === 0 && this.#toCome === 0 && !drawn) this.#ports.extinct()
    if (strategy.synchronous) {
      this.#regroupAt(timeline.now + detection)
      return
    }
    for (const other of this.#alive) {
      exchange.breakWith(other, trainer.name)
      this.#tellPeers(other, [])
    }
    timeline.at(timeline.now + detection, () => {
      for (const other of this.#alive) this.#tellPeers(other, [trainer.name])
    })
    this.#beginAnewAt(timeline.now + detection)
  }

  /** Newcomers wait for parameters from those that have some; where all of these are gone by `time`, they become founders themselves. */
  #beginAnewAt(time: number): void {
    const { timeline, init } = this.#ports
    timeline.at(time, () => {
      const members = this.#alive
      if (members.length === 0 || this.#ports.over() || members.some(t => t.holding)) return
      const saved = this.#ports.goBack()
      const { strategy, options = {} } = init
      for (const trainer of members) {
        trainer.void(timeline.now)
        trainer.state = saved === undefined ? strategy.create(options) : strategy.restore(options, structuredClone(saved.strategy))
        if (saved !== undefined) trainer.restore(saved)
      }
      this.#founders = members.map(t => t.name)
      this.#group(members, saved?.step ?? 0)
    })
  }

  /** A synchronous group gives way to the trainers that live then; who lags copies the state of one that does not. */
  #regroupAt(time: number): void {
    const { timeline, init, network } = this.#ports
    if (this.#regrouping) return
    this.#regrouping = true
    timeline.at(time, () => {
      this.#regrouping = false
      const members = [...this.#alive]
      if (members.length === 0 || this.#ports.over()) return
      for (const trainer of members) trainer.rollBack()
      const ranks = members.filter(t => t.grouped)
      const latest = ranks.length > 0 ? ranks.reduce((a, b) => (b.step > a.step ? b : a)).snapshot() : this.#ports.goBack()
      const step = latest?.step ?? 0
      let copying = 0
      for (const trainer of members) {
        if (trainer.grouped) init.strategy.step(trainer.state, { type: 'freeze' }, { now: timeline.now, random: trainer.random })
        trainer.void(timeline.now)
        if ((trainer.step === step && trainer.grouped) || latest === undefined) continue
        trainer.restore(latest)
        copying = network.latency[1] + 4 * (init.workload.size + init.workload.optimizer) * byteTime(network.gbps)
      }
      this.#regrouping = copying > 0
      timeline.at(timeline.now + copying, () => {
        this.#regrouping = false
        // who died meanwhile is not told; the rest regroup again
        const still = members.filter(t => t.alive)
        if (still.length > 0) this.#group(still, step)
        if (still.length < members.length || still.length < this.#alive.length) this.#regroupAt(timeline.now)
      })
    })
  }
}
