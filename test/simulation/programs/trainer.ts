import { type GroupRecord, matesOf } from '../../../jobs/records.ts'
import type { Host } from '../../../mesh/simulation/index.ts'
import { CommitRule } from '../../../training/trainer/loops/commit-core.ts'
import { type Generation, Generations, type ReplicaState, settleAt } from '../../../training/trainer/loops/generations-core.ts'
import type { PreparedStep } from '../../../training/trainer/run/prepared-step.ts'

export interface TrainerOptions {
  /** A broken variant, which continues the old generation although its node has reported its state. */
  unfrozen?: boolean
  /** A broken variant, which reports the latest generation that it knows of instead of the one that its state belongs to. */
  reportsLatest?: boolean
  /** A broken variant, which applies a step of a split model as soon as its own part has the gradients. */
  appliesAlone?: boolean
  /** A broken variant, whose step a join interrupts. */
  cannotPause?: boolean
  /** The most steps that it takes in one generation. */
  maxSteps?: number
}

export type TrainerMessage = { from: string; generation: number } & (
  | { kind: 'gradient'; step: number }
  | { kind: 'prepared'; step: number }
  | { kind: 'pause'; step: number }
  | { kind: 'state request' }
  | { kind: 'state'; applied: number[] }
)

export interface TrainerPorts {
  /** Sends a message to another member of the group. */
  tell(to: string, message: TrainerMessage): void
  reportPeerFailure(generation: number): void
}

/** What the coordinator of an asynchronous job tells its trainers. */
export interface Roster {
  initial: string[]
  training: string[]
}

/** What a simulated node needs of its trainers. */
export interface Trainer
  extends Pick<SimulatedTrainer, 'name' | 'part' | 'generations' | 'ready' | 'initialised' | 'progress' | 'origin' | 'state' | 'paused'>,
    Pick<SimulatedTrainer, 'begin' | 'end' | 'freeze' | 'adopt' | 'announcePause'>,
    Partial<Pick<SimulatedTrainer, 'receive' | 'timer' | 'snapshot'>> {
  /** When the report of its last freeze is complete. */
  reportsAt?: number
  isGossiping?: boolean
  listed?(roster: Roster): void
}

/** The simulated network loses messages, so they are repeated at this interval, as TCP would do. */
const RESEND_INTERVAL_MS = 300
/** A generation that makes no progress for this long is reported as broken. */
const STALL_TIMEOUT_MS = 1500

export const BRANCH_FACTOR = 10_000
/** Returns a number that no generation of another branch has. On the trunk, it is the generation's own. */
const labelOf = ({ generation, branch = '' }: GroupRecord): number => Number(branch) * BRANCH_FACTOR + generation

/** What a trainer knows within one generation. */
interface Session {
  generation: Generation
  /** The highest step for which each member has sent a gradient. That member has applied all earlier steps. */
  heard: Map<string, number>
  /** The members that have requested the starting state. */
  receivers: string[]
  /** The fetch in progress. */
  fetch?: { donor: string; done(): void } | undefined
  rule: CommitRule
  /** What the other trainers have told `rule`. */
  othersPrepared: Set<string>
  /** With a split model: the last step that this trainer has prepared. */
  prepared?: number
  committed: number
  computing: boolean
  progressAt: number
}

/**
 * A rank of a synchronous job. The real `Generations` and `Generation` decide about freezing, entering a generation and transferring the
 * state. Only the model and the I/O are simulated: the state is the list of the generations in which each step was applied.
 *
 * A step is applied when the gradients of all members have arrived. It counts as committed once all have applied it or a later generation
 * starts from it. The checkers observe `applied`, `committed`, `resumed`, `killed`, and `dropped` when the state is overwritten.
 *
 * A trainer with a `part` needs the gradients of its replica and of the other holders of that part. The real `CommitRule` then decides.
 */
export class SimulatedTrainer implements ReplicaState {
  readonly name: string
  readonly part: number | undefined
  readonly generations: Generations
  ready = false
  initialised = false
  progress = { step: 0, epoch: 0, position: 0 }
  origin: number | undefined
  prepared: PreparedStep | undefined
  readonly #host: Host
  readonly #options: TrainerOptions
  readonly #ports: TrainerPorts
  #applied: number[] = []
  #session: Session | undefined
  #killed = false

  constructor(name: string, host: Host, options: TrainerOptions, ports: TrainerPorts, part?: number) {
    this.name = name
    this.part = part
    this.generations = new Generations(name)
    this.#host = host
    this.#options = options
    this.#ports = ports
  }

  /** Call it when the model has loaded. */
  begin(): void {
    if (this.#killed) return
    this.ready = true
    this.#host.setTimer(`trainer:${this.name}`, RESEND_INTERVAL_MS)
    this.#enter()
  }

  end(): void {
    this.#killed = true
    this.generations.current?.end()
    this.#host.observe('killed', { trainer: this.name })
  }

  /** Freezes the generations below `generation`, and returns the report for the node's vote. */
  freeze(generation: number) {
    const session = this.#session
    const isRunning = session !== undefined && !session.generation.signal.aborted && session.generation.record.generation < generation
    if (isRunning && session.heard.get(this.name) === this.progress.step) this.#host.observe('interrupted', { trainer: this.name })
    if (!this.#options.unfrozen) this.generations.freeze(generation)
    const report = this.generations.report(this)
    if (this.#options.reportsLatest) report.generation = this.generations.latest?.generation ?? 0
    return { ...report, hash: this.initialised && this.part === undefined ? this.#hash() : '' }
  }

  adopt(group: GroupRecord): void {
    this.generations.accept(group)
    this.#enter()
  }

  get state(): number[] {
    return this.initialised ? [...this.#applied] : []
  }

  get paused(): boolean | undefined {
    const { current } = this.generations
    return current === undefined || current.rank < 0 || this.#options.cannotPause ? undefined : current.pause.isReached
  }

  announcePause(requested: number | undefined): void {
    const session = this.#session
    const step = session?.generation.pause.announcement(requested === session.generation.record.generation)
    if (step !== undefined) this.#broadcast(session!, { kind: 'pause', step })
  }

  receive(message: TrainerMessage): void {
    const session = this.#session
    if (session?.generation.record.generation !== message.generation || session.generation.signal.aborted) return
    if (message.kind === 'pause') session.generation.pause.step = message.step
    else if (message.kind === 'state request') this.#stateRequested(session, message.from)
    else if (message.kind === 'gradient') {
      session.heard.set(message.from, Math.max(message.step, session.heard.get(message.from) ?? -1))
      this.#advance(session)
    } else if (message.kind === 'prepared') {
      session.othersPrepared.add(`${message.from} ${message.step}`)
      session.rule.heard(message.from, message.step)
      session.rule.tryCommit()
    } else if (message.kind === 'state' && session.fetch !== undefined) {
      const { done } = session.fetch
      session.fetch = undefined
      this.#applied = [...message.applied]
      done()
    }
  }

  timer(id: string): void {
    if (id !== `trainer:${this.name}`) return
    this.#host.setTimer(id, RESEND_INTERVAL_MS)
    const session = this.#session
    if (session === undefined || session.generation.signal.aborted) return
    if (session.fetch !== undefined) this.#send(session, session.fetch.donor, { kind: 'state request' })
    for (const to of session.receivers) if (session.generation.started && !session.heard.has(to)) this.#sendState(session, to)
    if (session.generation.rank < 0) return
    if (session.generation.started) this.#sendGradient(session)
    if (session.prepared !== undefined) this.#broadcast(session, { kind: 'prepared', step: session.prepared })
    // A real trainer that has paused has no transfer that could stall.
    if (!this.paused && this.#host.now() - session.progressAt > STALL_TIMEOUT_MS)
      this.#ports.reportPeerFailure(session.generation.record.generation)
  }

  /** Returns what its future depends on while no task is pending. */
  snapshot(): unknown {
    const { fence, frozen, latest } = this.generations
    const { generation, rule: _, fetch, ...session } = this.#session ?? {}
    const entered = generation && [generation.whole, generation.signal.aborted, generation.hasState, generation.started, generation.pause]
    return [this.name, this.ready, this.#applied, this.generations.report(this), fence, frozen, latest, entered, session, fetch?.donor]
  }

  #hash(): string {
    return this.#applied.join()
  }

  #enter(): void {
    if (!this.ready || !this.generations.enter()) return
    const generation = this.generations.current
    this.#session = generation && {
      generation,
      heard: new Map(),
      receivers: [],
      rule: new CommitRule(generation, this),
      othersPrepared: new Set(),
      committed: 0,
      computing: false,
      progressAt: this.#host.now()
    }
    if (this.#session !== undefined) this.#acquireState(this.#session)
  }

  /** Performs the tasks of the real state transfer. Each takes a while, so that a freeze can interrupt it at any point. */
  #acquireState(session: Session): void {
    const { generation } = session
    generation.settle(this)
    const tasks = generation.acquireState(this)
    const soon = (run: () => void) => this.#host.later(100 * this.#host.random.float(), run)
    const resume = (hash?: string): void => {
      let next: ReturnType<typeof tasks.next>
      try {
        next = tasks.next(hash)
      } catch {
        // The generation has ended or the copy has the wrong hash. In the second case, the timer reports the generation as broken.
        return
      }
      if (next.done) this.#startTraining(session)
      else if (next.value.type === 'hash') soon(() => resume(this.#hash()))
      else if (next.value.type === 'load') {
        soon(() => {
          if (generation.signal.aborted) return
          // The name of a simulated checkpoint is its state.
          this.#applied = JSON.parse(generation.record.resume.checkpoint ?? '[]')
          this.#host.observe('dropped', { trainer: this.name })
          this.initialised = true
          resume()
        })
      } else {
        // A transfer overwrites the arenas piece by piece, so they hold no valid state until it is complete.
        this.#applied = this.#applied.map(() => -1)
        this.#host.observe('dropped', { trainer: this.name })
        session.fetch = { donor: next.value.donor, done: resume }
        this.#send(session, next.value.donor, { kind: 'state request' })
      }
    }
    // The members connect to each other first.
    soon(resume)
  }

  #startTraining(session: Session): void {
    const { generation } = session.generation.record
    if (!session.generation.hasState) return
    session.committed = this.progress.step
    session.generation.started = true
    for (const to of session.receivers) this.#sendState(session, to)
    if (session.generation.rank < 0) return
    this.#host.observe('resumed', {
      trainer: this.name,
      generation,
      label: labelOf(session.generation.record),
      state: this.#applied,
      ...(this.part !== undefined && { part: this.part })
    })
    this.#sendGradient(session)
    this.#advance(session)
  }

  #send({ generation }: Session, to: string, body: { kind: TrainerMessage['kind']; step?: number; applied?: number[] }): void {
    this.#ports.tell(to, { ...body, from: this.name, generation: generation.record.generation } as TrainerMessage)
  }

  #stateRequested(session: Session, from: string): void {
    if (!session.generation.includes(from) || session.receivers.includes(from)) return
    session.receivers.push(from)
    if (session.generation.started) this.#sendState(session, from)
  }

  #sendState(session: Session, to: string): void {
    this.#send(session, to, { kind: 'state', applied: [...this.#applied] })
  }

  #sendGradient(session: Session): void {
    // A trainer that has paused only repeats its last gradient.
    const step = this.progress.step - Number(session.generation.pause.holdsAt(this.progress.step))
    session.generation.pause.contributed = step + 1
    session.heard.set(this.name, step)
    this.#broadcast(session, { kind: 'gradient', step })
  }

  #broadcast(session: Session, body: { kind: 'gradient' | 'prepared' | 'pause'; step: number }): void {
    for (const { trainer } of session.generation.whole.members) if (trainer !== this.name) this.#send(session, trainer, body)
  }

  #advance(session: Session): void {
    const { whole, record, rank, signal, started } = session.generation
    const { step } = this.progress
    const least = Math.min(...[...record.members, ...matesOf(whole, this.name)].map(m => session.heard.get(m.trainer) ?? -1))
    if (!started || rank < 0 || session.computing || least < step) return
    this.#commit(session, least)
    if (step - record.resume.step === this.#options.maxSteps) return
    session.computing = true
    this.#host.later(5 + 100 * this.#host.random.float(), () => {
      if (signal.aborted) return
      if (this.part === undefined) this.#apply(session)
      else this.#prepare(session)
    })
  }

  #prepare(session: Session): void {
    const before = this.progress
    const step = before.step + 1
    session.rule.prepare({ before, after: { ...before, step }, apply: () => this.#apply(session), discard() {} })
    session.prepared = step
    this.#broadcast(session, { kind: 'prepared', step })
    if (this.#options.appliesAlone) settleAt(this, step)
    else session.rule.tryCommit()
  }

  /** The next generation may call this for a step that was prepared in the session. */
  #apply(session: Session): void {
    const { record, signal } = session.generation
    const { step } = this.progress
    session.computing = false
    session.progressAt = this.#host.now()
    this.#applied.push(labelOf(record))
    this.progress = { ...this.progress, step: step + 1 }
    // The checkers see a step that a later generation has chosen in the state that the trainer resumes with.
    if (signal.aborted) return
    this.#host.observe('applied', { trainer: this.name, generation: record.generation, label: labelOf(record), step })
    this.#sendGradient(session)
    this.#advance(session)
  }

  /** Records that all members have applied the steps before `until`. */
  #commit(session: Session, until: number): void {
    for (; session.committed < until; session.committed++) {
      const { record } = session.generation
      this.#host.observe('committed', {
        trainer: this.name,
        generation: record.generation,
        label: labelOf(record),
        step: session.committed
      })
    }
  }
}
