import type { Progress } from '../../actors/training/job/records.ts'
import type { Range, StrategyEvent } from '../../actors/training/strategies/index.ts'
import type { Shares } from '../../actors/training/trainer/loops/batch-slices.ts'
import type { Rng } from '../../common/index.ts'
import type { Accounts } from './accounts.ts'
import type { Delays } from './delays.ts'
import type { SampleSlice, TrainerWork } from './workload.ts'

/** A transfer that its sender has begun. */
export interface Transfer {
  id: string
  from: SimulatedTrainer
  to: string
  range: Range
  /** Earliest time the sender can let it go, ms. */
  ready: number
  /** It was matched with its landing. */
  begun: boolean
}

/** A landing that its receiver has named. */
export interface Landing {
  from: string
  into: Range
  /** When the sender knows of it, ms. */
  known: number
}

/** A trainer's state at one moment: what a strategy with rounds goes back to, what a laggard copies, what a checkpoint holds. */
export interface Snapshot {
  step: number
  position: number
  returned: Progress['returned']
  /** Absent where sizes alone are simulated. */
  arenas?: { parameters: Float32Array; optimizer: Float32Array; state: Float32Array }
}

/** One simulated trainer: a strategy's state and the memory it works on. */
export class SimulatedTrainer {
  readonly name: string
  /** Number of its slot: what delays and links go by. A restarted process keeps the slot and has another name. */
  readonly slot: number
  state: unknown
  readonly random: Rng
  readonly delays: Delays
  readonly work: TrainerWork
  readonly accounts: Accounts
  alive = true
  leaving = false
  /** It was told of a group. */
  grouped = false
  /** It has parameters of the run: a newcomer has none before another gave it some. */
  holding = false
  generation = 0
  /** Raised whenever transfers, timers and computations become void. */
  era = 0
  /** Steps applied. */
  step = 0
  /** Where the last applied step left the run, of a synchronous job: the next sample, over all epochs, and what came back of those before it. */
  position = 0
  returned: Progress['returned']
  /** Who trains what, in the present generation and epoch. */
  shares: { generation: number; epoch: number; of: Shares } | undefined
  committed: Snapshot | undefined
  /** The samples of this trainer's own local steps since that commit. */
  uncommitted = 0
  /** Until when its main thread does arithmetic, ms. */
  busyUntil = 0
  readonly inbox: StrategyEvent[] = []
  draining = false
  readonly sends = new Map<string, Transfer>()
  readonly receives = new Map<string, Landing>()
  readonly timers = new Map<string, object>()
  /** The samples whose gradients are being computed or exchanged. */
  slice: SampleSlice | undefined
  /** The computation its strategy asked for while there were no samples. */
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
    const { step, position, returned } = this
    if (this.work.arenas === undefined) return { step, position, returned }
    const { parameters, optimizer, state } = this.work.arenas
    return { step, position, returned, arenas: { parameters: parameters.slice(), optimizer: optimizer.slice(), state: state.slice() } }
  }

  /** Goes on from a state, this trainer's own or another's. */
  restore({ step, position, returned, arenas: saved }: Snapshot): void {
    Object.assign(this, { step, position, returned, uncommitted: 0 })
    const { arenas } = this.work
    if (arenas === undefined || saved === undefined) return
    const { outgoing, landing } = arenas
    this.work.resize({ outgoing: outgoing.length, landing: landing.length, state: saved.state.length })
    for (const name of ['parameters', 'optimizer', 'state'] as const) arenas[name].set(saved[name])
  }

  /** The state as it now is is what all ranks have agreed on. */
  commit(): void {
    this.committed = this.snapshot()
    this.uncommitted = 0
  }

  /** Local steps since the last commit are nobody's: back to it. */
  rollBack(): void {
    if (this.committed !== undefined) this.restore(this.committed)
  }

  /** Everything under way is void. */
  void(now: number): void {
    this.era++
    this.sends.clear()
    this.receives.clear()
    this.timers.clear()
    this.inbox.length = 0
    this.waiting = undefined
    this.slice = undefined
    this.accounts.clear(now)
  }
}
