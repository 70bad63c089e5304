import type { Rng } from '../../common/index.ts'
import { Accounts } from './accounts.ts'
import { type ChurnEvent, nextChurn } from './churn.ts'
import { createDelays } from './delays.ts'
import { type SimulatedExchange, traced } from './exchange.ts'
import { byteTime, type NetworkSpec } from './network.ts'
import type { Timeline } from './timeline.ts'
import { SimulatedTrainer, type Snapshot } from './trainer.ts'
import type { SimulationInit } from './types.ts'

/** The virtual time that a leaving trainer has to hand over its state. */
const LEAVE_TIMEOUT_MS = 5000
const DEFAULT_DETECTION_MS = 1500

export interface PopulationPorts {
  readonly init: SimulationInit
  readonly timeline: Timeline
  readonly random: Rng
  readonly network: NetworkSpec
  readonly exchange: SimulatedExchange
  /** Returns whether the run has ended or trained on its last sample. */
  over(): boolean
  /** Called when a trainer has died or left. */
  removed(trainer: SimulatedTrainer): void
  /** Called when no trainer is left and none will join. */
  extinct(): void
  /** Rolls the run back after every trainer with the model state has died. @returns the last checkpoint, if there is one */
  restoreCheckpoint(): Checkpoint | undefined
}

/** The state from which trainers restart. */
export interface Checkpoint extends Snapshot {
  /** The strategy's state outside the arenas. */
  strategy: unknown
}

const haveSameCommit = (ranks: SimulatedTrainer[]): boolean => ranks.every(t => t.committed!.step === ranks[0]!.committed!.step)

/** Tracks the live trainers, applies churn and forms groups. It stands in for mesh membership and the job coordinator. */
export class Population {
  readonly trainers = new Map<string, SimulatedTrainer>()
  readonly gone: SimulatedTrainer[] = []
  /** The number of failures, departures and joins. */
  churned = 0
  generation = 0
  /** Set while a generation only finishes an interrupted round: its last step, and the ranks among which its samples are divided. */
  openRound: { until: number; ranks: readonly string[] } | undefined
  readonly #ports: PopulationPorts
  readonly #slots = new Map<number, { starts: number; random: Rng }>()
  #initialMembers: string[] = []
  /** The number of join events in the churn trace that are still ahead. */
  #pendingJoins = 0
  #alive: SimulatedTrainer[] = []
  #ranks: string[] = []
  #regrouping = false
  /** Whether a change of the group waits until all ranks have the same commit. */
  #awaitsCommit = false

  constructor(ports: PopulationPorts) {
    this.#ports = ports
  }

  begin(): void {
    const { init, timeline } = this.#ports
    for (let slot = 0; slot < init.trainers; slot++) this.#open(slot)
    this.#initialMembers = this.alive.map(t => t.name)
    timeline.at(0, () => this.#group(this.alive, 0))
    if (init.churn !== undefined && 'events' in init.churn) {
      this.#pendingJoins = init.churn.events.filter(e => e.event === 'join').length
      for (const event of init.churn.events) timeline.at(event.time, () => this.#applyChurn(event))
    }
  }

  get alive(): readonly SimulatedTrainer[] {
    return this.#alive
  }

  /** Every trainer that ever existed, dead or alive. */
  get all(): SimulatedTrainer[] {
    return [...this.trainers.values(), ...this.gone]
  }

  /** The trainer names of the current generation, in rank order. */
  get ranks(): readonly string[] {
    return this.#ranks
  }

  /** Call it after each commit of a trainer. */
  committed(): void {
    if (!this.#awaitsCommit || !haveSameCommit(this.#alive.filter(t => t.grouped))) return
    this.#regroupAt(this.#ports.timeline.now)
  }

  /** Starts a trainer in a slot. Every trainer gets a new name, even if it reuses a slot. */
  #open(slot: number): SimulatedTrainer {
    const { init, random, timeline } = this.#ports
    const known = this.#slots.get(slot) ?? { starts: 0, random: random.fork(`churn/${slot}`) }
    known.starts++
    this.#slots.set(slot, known)
    const width = String(Math.max(init.trainers - 1, slot)).length
    const name = `t${String(slot).padStart(width, '0')}${known.starts === 1 ? '' : `.${known.starts}`}`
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
      timeline.at(event.time, () => this.#applyChurn(event))
    }
    return trainer
  }

  /** Starts a generation and sends the group to its members. */
  #group(members: readonly SimulatedTrainer[], step: number): void {
    const { init, timeline } = this.#ports
    const { synchronous } = init.strategy
    this.generation++
    timeline.trace(traced.group, members.length, this.generation)
    const names = synchronous ? members.map(t => t.name).sort() : this.#initialMembers
    this.#ranks = names
    for (const trainer of members) {
      trainer.hasModel = true
      this.#enter(trainer, names, step)
    }
    if (!synchronous) for (const trainer of members) this.#sendPeers(trainer, [])
  }

  #enter(trainer: SimulatedTrainer, names: string[], step: number): void {
    const { init, timeline, exchange } = this.#ports
    const { size, tail, optimizer, statistics = 0, matrices = [], tensors = [] } = init.workload
    const members = names.map(name => ({ trainer: name }))
    trainer.grouped = true
    trainer.generation = this.generation
    const layout = { members, size, tail, optimizer, statistics, matrices, tensors }
    const group = { job: 'simulation', generation: this.generation, self: trainer.name, rank: names.indexOf(trainer.name), ...layout }
    trainer.work.resize(init.strategy.arenas(trainer.state, group))
    const { era } = trainer
    if (this.openRound !== undefined) {
      timeline.at(timeline.now, () => (trainer.era === era ? exchange.resumeRound(trainer, group) : undefined))
      return
    }
    if (init.strategy.rounds === true) trainer.commit()
    timeline.at(timeline.now, () => (trainer.era === era ? exchange.deliver(trainer, { type: 'group', group, step }) : undefined))
  }

  #sendPeers(trainer: SimulatedTrainer, dead: string[]): void {
    const { timeline, exchange } = this.#ports
    const alive = this.#alive.map(t => t.name)
    timeline.at(timeline.now, () => exchange.deliver(trainer, { type: 'peers', alive, dead }))
  }

  #applyChurn({ event, slot }: ChurnEvent): void {
    const { init, timeline } = this.#ports
    const { churn, detection = DEFAULT_DETECTION_MS, strategy } = init
    const present = this.#alive.find(t => t.slot === slot && !t.leavesAfterRound)
    if (event === 'join') this.#pendingJoins--
    if (this.#ports.over() || (event === 'join') === (present !== undefined)) return
    this.churned++
    timeline.trace(traced.churn, slot, event.length)
    if (event === 'join') {
      const trainer = this.#open(slot)
      if (strategy.synchronous) this.#regroupAt(timeline.now + detection)
      else {
        this.#enter(trainer, this.#initialMembers, 0)
        for (const other of this.#alive) this.#sendPeers(other, [])
        this.#restartAt(timeline.now + detection)
      }
    } else if (event === 'leave' && !strategy.synchronous) {
      this.#leave(present!)
    } else if (event === 'leave' && strategy.endsRounds) {
      present!.leavesAfterRound = true
      this.#regroupAt(timeline.now + detection)
    } else {
      this.#remove(present!)
      if (churn === undefined || !('mtbf' in churn)) return
      const next = nextChurn(churn, slot, false, timeline.now, this.#slots.get(slot)!.random)
      timeline.at(next.time, () => this.#applyChurn(next))
    }
  }

  /** Lets a trainer hand over its state, and removes it once its strategy has settled or the timeout has passed. */
  #leave(trainer: SimulatedTrainer): void {
    const { init, timeline, exchange } = this.#ports
    trainer.leaving = true
    const until = timeline.now + LEAVE_TIMEOUT_MS
    timeline.at(timeline.now, () => exchange.deliver(trainer, { type: 'leave' }))
    const poll = () => {
      if (!trainer.alive) return
      if (init.strategy.settled(trainer.state) || timeline.now >= until) this.#remove(trainer)
      else timeline.at(timeline.now + 10, poll)
    }
    timeline.at(timeline.now + 10, poll)
  }

  #remove(trainer: SimulatedTrainer): void {
    const { init, timeline, exchange } = this.#ports
    const { detection = DEFAULT_DETECTION_MS, strategy, churn } = init
    this.#ports.removed(trainer)
    trainer.cancelPending(timeline.now)
    trainer.alive = false
    trainer.work.close?.()
    this.trainers.delete(trainer.name)
    this.#alive = this.#alive.filter(t => t !== trainer)
    this.gone.push(trainer)
    const randomChurn = churn !== undefined && 'mtbf' in churn
    if (this.#alive.length === 0 && this.#pendingJoins === 0 && !randomChurn) this.#ports.extinct()
    if (strategy.synchronous) {
      this.#regroupAt(timeline.now + detection)
      return
    }
    for (const other of this.#alive) {
      exchange.failTransfersWith(other, trainer.name)
      this.#sendPeers(other, [])
    }
    timeline.at(timeline.now + detection, () => {
      for (const other of this.#alive) this.#sendPeers(other, [trainer.name])
    })
    this.#restartAt(timeline.now + detection)
  }

  /** Joining trainers wait for the model state. If no trainer has it at `time`, they restart from the checkpoint as the initial members. */
  #restartAt(time: number): void {
    const { timeline, init } = this.#ports
    timeline.at(time, () => {
      const members = this.#alive
      if (members.length === 0 || this.#ports.over() || members.some(t => t.hasModel)) return
      const saved = this.#ports.restoreCheckpoint()
      const { strategy, options = {} } = init
      for (const trainer of members) {
        trainer.cancelPending(timeline.now)
        trainer.state = saved === undefined ? strategy.create(options) : strategy.restore(options, structuredClone(saved.strategy))
        if (saved !== undefined) trainer.restore(saved)
      }
      this.#initialMembers = members.map(t => t.name)
      this.#group(members, saved?.step ?? 0)
    })
  }

  #freeze(trainer: SimulatedTrainer): void {
    const { init, timeline } = this.#ports
    if (trainer.grouped) init.strategy.step(trainer.state, { type: 'freeze' }, { now: timeline.now, random: trainer.random })
    trainer.cancelPending(timeline.now)
  }

  /** Lets the live ranks end their round at the furthest one's step. @returns whether a change of the group has to wait for them */
  #finishRound(): boolean {
    const ranks = this.#alive.filter(t => t.grouped)
    if (!this.#ports.init.strategy.endsRounds || ranks.length === 0) return false
    // Ranks that are a round behind catch up, unless they wait for a dead one.
    if (!haveSameCommit(ranks)) return ranks.length === this.#ranks.length
    const start = ranks[0]!.committed!.step
    const until = Math.max(...ranks.map(t => t.step))
    if (until === start) return false
    this.openRound = { until, ranks: this.openRound?.ranks ?? this.#ranks }
    for (const trainer of ranks) this.#freeze(trainer)
    this.#group(ranks, start)
    return true
  }

  /** Forms a new synchronous group from the trainers alive at `time`. Those that are behind copy the state of the most advanced one. */
  #regroupAt(time: number): void {
    const { timeline, init, network } = this.#ports
    if (this.#regrouping) return
    this.#regrouping = true
    timeline.at(time, () => {
      if (this.#ports.over()) return
      this.#awaitsCommit = this.#finishRound()
      if (!this.#awaitsCommit) for (const trainer of this.#alive.filter(t => t.leavesAfterRound)) this.#remove(trainer)
      this.#regrouping = false
      const members = [...this.#alive]
      if (members.length === 0 || this.#awaitsCommit) return
      this.openRound = undefined
      for (const trainer of members) if (!init.strategy.endsRounds || trainer.step !== trainer.committed?.step) trainer.rollBack()
      const ranks = members.filter(t => t.grouped)
      const latest = ranks.length > 0 ? ranks.reduce((a, b) => (b.step > a.step ? b : a)).snapshot() : this.#ports.restoreCheckpoint()
      const step = latest?.step ?? 0
      let copying = 0
      for (const trainer of members) {
        this.#freeze(trainer)
        if ((trainer.step === step && trainer.grouped) || latest === undefined) continue
        trainer.restore(latest)
        // A script's optimizer creates its state in the first step.
        const optimizer = latest.arenas?.optimizer.length ?? init.workload.optimizer
        copying = network.latency[1] + 4 * (init.workload.size + optimizer) * byteTime(network.gbps)
      }
      this.#regrouping = copying > 0
      timeline.at(timeline.now + copying, () => {
        this.#regrouping = false
        // Start the group without trainers that died during the copy, and regroup again if the membership has changed.
        const still = members.filter(t => t.alive)
        if (still.length > 0) this.#group(still, step)
        const hasChanged = still.length < members.length || still.length < this.#alive.length || still.some(t => t.leavesAfterRound)
        if (hasChanged) this.#regroupAt(timeline.now)
      })
    })
  }
}
