import type { Rng } from '../../common/index.ts'
import type { Progress } from '../../jobs/records.ts'
import type { BatchSlices, GradientsEvent } from '../../training/simulation.ts'
import type { Range, StrategyEvent } from '../../training/strategies/index.ts'
import type { Accounts } from './accounts.ts'
import type { Delays } from './delays.ts'
import type { SampleSlice, TrainerWork } from './workload.ts'

/** A transfer that its sender has posted. */
export interface Transfer {
  id: string
  from: SimulatedTrainer
  to: string
  range: Range
  /** The earliest time at which the sender can start it, in ms. */
  ready: number
  /** Whether it has been matched with its receive buffer. */
  matched: boolean
}

/** A receive buffer that the receiver has posted. */
export interface ReceiveBuffer {
  from: string
  into: Range
  /** The time at which the sender learns of it, in ms. */
  known: number
}

/** A copy of a trainer's state, used to roll back an averaging round, to catch up a lagging trainer, and in checkpoints. */
export interface Snapshot {
  step: number
  position: number
  returned: Progress['returned']
  lostSamples: number
  /** Absent if only sizes are simulated. */
  arenas?: { parameters: Float32Array; optimizer: Float32Array; state: Float32Array }
}

/** One simulated trainer: a strategy's state and the memory it works on. */
export class SimulatedTrainer {
  readonly name: string
  /** The slot number, which selects the trainer's delays and links. A replacement trainer keeps the slot and gets a new name. */
  readonly slot: number
  state: unknown
  readonly random: Rng
  readonly delays: Delays
  readonly work: TrainerWork
  readonly accounts: Accounts
  alive = true
  leaving = false
  /** Whether it leaves as soon as the group has ended its round. */
  leavesAfterRound = false
  /** Whether the trainer has been sent a group. */
  grouped = false
  /** Whether the trainer has the run's model state. A joining trainer has none until it receives it from a peer. */
  hasModel = false
  generation = 0
  /** Incremented by `cancelPending`, so that scheduled events can detect that they are stale. */
  era = 0
  /** The number of steps applied. */
  step = 0
  /** In a synchronous run, the next sample position over all epochs. `returned` holds earlier samples that still need training. */
  position = 0
  returned: Progress['returned']
  /** The assignment of samples to ranks, cached for the current generation and epoch. */
  shares: { generation: number; epoch: number; of: BatchSlices } | undefined
  committed: Snapshot | undefined
  /** The number of samples in this trainer's local steps since the last commit. */
  uncommitted = 0
  /** The progress before each step since the last commit, and what the strategy was told, by step. */
  readonly localSteps = new Map<number, { before: Progress; event: GradientsEvent }>()
  /** The samples before `position` that were lost with other trainers' local steps. */
  lostSamples = 0
  /** For a sum that overlaps the backward pass: the bytes sent before the current step, and the time at which the last step ends. */
  sentBeforeStep = 0
  stepEndsAt = 0
  /** The time in ms until which the main thread is busy with arithmetic. */
  busyUntil = 0
  readonly inbox: StrategyEvent[] = []
  draining = false
  readonly sends = new Map<string, Transfer>()
  readonly receives = new Map<string, ReceiveBuffer>()
  readonly timers = new Map<string, object>()
  /** The samples whose gradients are being computed or exchanged. */
  slice: SampleSlice | undefined
  /** In an asynchronous run: the samples that it has taken from the pool, and the first of them that it has yet to train on. */
  taken: { samples: SampleSlice; next: number } | undefined
  /** The computation that the strategy requested while no samples were available. */
  waiting: { generation: number; step: number } | undefined

  constructor(init: Pick<SimulatedTrainer, 'name' | 'slot' | 'state' | 'random' | 'delays' | 'work' | 'accounts'>) {
    this.name = init.name
    this.slot = init.slot
    this.state = init.state
    this.random = init.random
    this.delays = init.delays
    this.work = init.work
    this.accounts = init.accounts
  }

  snapshot(): Snapshot {
    const { step, position, returned, lostSamples } = this
    if (this.work.arenas === undefined) return { step, position, returned, lostSamples }
    const { parameters, optimizer, state } = this.work.arenas
    return {
      step,
      position,
      returned,
      lostSamples,
      arenas: { parameters: parameters.slice(), optimizer: optimizer.slice(), state: state.slice() }
    }
  }

  /** Restores a snapshot of this or another trainer. */
  restore({ step, position, returned, lostSamples, arenas: saved }: Snapshot): void {
    Object.assign(this, { step, position, returned, lostSamples, uncommitted: 0 })
    const { arenas } = this.work
    if (arenas === undefined || saved === undefined) return
    const { outgoing, landing } = arenas
    this.work.resize({ outgoing: outgoing.length, landing: landing.length, state: saved.state.length })
    arenas.state.set(saved.state)
    if (this.work.restore !== undefined) this.work.restore(saved, step)
    else for (const name of ['parameters', 'optimizer'] as const) arenas[name].set(saved[name])
  }

  /** Records the current state as the one that all ranks have agreed on. */
  commit(): void {
    this.committed = this.snapshot()
    this.uncommitted = 0
    this.localSteps.clear()
  }

  /** Discards the local steps since the last commit. */
  rollBack(): void {
    if (this.committed !== undefined) this.restore(this.committed)
  }

  /** Cancels every transfer, timer and computation in progress. */
  cancelPending(now: number): void {
    this.era++
    this.sends.clear()
    this.receives.clear()
    this.timers.clear()
    this.inbox.length = 0
    this.waiting = undefined
    this.slice = undefined
    this.taken = undefined
    this.accounts.clear(now)
  }
}
