/*
 * A trainer's part in a change of generation, without I/O. docs/internals/generations.md explains the whole protocol.
 *
 * 1. Before a node votes on generation g, it has its trainers `freeze` with g and then `report`.
 * 2. The proposer chooses the state to resume from among those reports (`composeGroup`).
 * 3. Once g is decided, each member `accept`s its record, `enter`s it and acquires the chosen state.
 *
 * This is safe because a report stays true: after step 1, the trainer never applies another step of an earlier generation.
 */
import { AbortedError, invariant } from '../../../common/index.ts'
import { type GroupRecord, type Progress, parseProgress } from '../../../jobs/records.ts'
import type { PreparedStep } from '../run/prepared-step.ts'
import { forwardersOf } from './joining/spread-core.ts'
import { StepPause } from './pause-core.ts'

/** What the protocol knows of a trainer's copy of the model. */
export interface ReplicaState {
  /** Whether the arenas hold a complete state of the run. */
  initialised: boolean
  progress: Progress
  /** For a part of a split model: the generation that applied its last step, or that loaded it. With the step, it identifies the state. */
  origin?: number | undefined
  /** For a part of a split model: the step that waits for the other trainers. See commit-core.ts. */
  prepared?: PreparedStep | undefined
}

/** Returns the progress without a step that is only prepared. */
export function committedProgress({ progress, prepared }: ReplicaState): Progress {
  return prepared?.before ?? progress
}

/** Applies the prepared step if it is `step`, and discards any other. Returns whether the state is at `step`. */
export function settleAt(state: ReplicaState, step: number | undefined): boolean {
  const { prepared } = state
  state.prepared = undefined
  if (prepared !== undefined && prepared.after.step === step) {
    state.origin = prepared.origin
    prepared.apply()
  } else prepared?.discard()
  return state.progress.step === step
}

/** Returns a record as the holders of one part of a split model see it: they are its only members, in the order of their replicas. */
function recordOfPart(record: GroupRecord, part: number): GroupRecord {
  const holders = record.members.filter(member => member.part === part)
  const members = holders.filter(member => member.replica !== undefined).sort((a, b) => a.replica! - b.replica!)
  const from = record.resume.from.filter(trainer => holders.some(member => member.trainer === trainer))
  return { ...record, members, resume: { ...record.resume, from } }
}

/**
 * The work that {@link Generation.acquireState} asks for.
 *
 * - `load`: load a checkpoint of the job or, without one, the state that the job started from. That makes the replica initialised.
 * - `hash`: hash the replica's state, and pass the result to the generator.
 * - `fetch`: request the starting state from `donor`, and overwrite the replica's arenas with it.
 */
export type StateTask = { type: 'load'; checkpoint: string | undefined } | { type: 'hash' } | { type: 'fetch'; donor: string }

/** Decides which generation a trainer may take part in. */
export class Generations {
  readonly #self: string
  #fence = 0
  #entered = 0
  /** The latest generation whose starting state the replica is known to have had. Accepting or entering one does not prove that. */
  #reached = 0
  /** The record of the latest generation that this trainer has accepted. It need not be a member. */
  latest: GroupRecord | undefined
  /** The generation that this trainer entered last, if it is a member of it. It may have ended. */
  current: Generation | undefined

  constructor(self: string) {
    this.#self = self
  }

  /** This trainer never takes part in a generation below this one again. It need not be stored, because a restart changes the identity. */
  get fence(): number {
    return this.#fence
  }

  /** Whether the trainer has been frozen for a generation that it has not entered. It cannot train until that one is decided. */
  get frozen(): boolean {
    return this.#fence > this.#entered
  }

  /** Accepts a decided record unless it is a duplicate, outdated or below the fence. Records may therefore arrive in any order. */
  accept(record: GroupRecord): void {
    // The generation starts from this trainer's own state, even if the trainer never enters it.
    if (record.resume.from.includes(this.#self)) this.#reached = Math.max(this.#reached, record.generation)
    if (record.generation > (this.latest?.generation ?? 0) && record.generation >= this.#fence) this.latest = record
  }

  /**
   * Ends the current generation and enters the latest one. Call it once the trainer can train. It checks the fence again, because that may
   * have risen while the model was loading. A trainer that is not a member keeps its state and has no current generation.
   *
   * @returns false if there is nothing to enter
   */
  enter(): boolean {
    const record = this.latest
    if (record === undefined || record.generation < this.#fence || record.generation === this.#entered) return false
    this.#entered = record.generation
    this.#reached = this.#stateGeneration()
    this.current?.end()
    this.current = record.members.some(m => m.trainer === this.#self) ? new Generation(record, this.#self) : undefined
    return true
  }

  /**
   * Permanently ends all generations below `generation`. Even if the vote fails, the trainer waits until that one or a later one is
   * decided. It is idempotent.
   *
   * @returns whether the current generation is among those that have ended
   */
  freeze(generation: number): boolean {
    this.#fence = Math.max(this.#fence, generation)
    if (this.current === undefined || this.current.record.generation >= generation) return false
    this.current.end()
    return true
  }

  /**
   * Returns the trainer's report for a vote, except for the hash. It holds until the trainer enters a generation at or above the fence.
   * Its `generation` is the one that the state belongs to, which may be older than the latest one that the trainer knows.
   */
  report(state: ReplicaState) {
    const { initialised, origin, prepared } = state
    return {
      trainer: this.#self,
      generation: this.#stateGeneration(),
      initialised,
      progress: committedProgress(state),
      ...(origin !== undefined && { origin }),
      ...(prepared && { prepared: { origin: prepared.origin, progress: prepared.after } })
    }
  }

  #stateGeneration(): number {
    return Math.max(this.#reached, this.current?.hasState ? this.current.record.generation : 0)
  }
}

/** One generation on one of its members: whether it has ended, and how the member gets the starting state. */
export class Generation {
  /** The record that was decided. */
  readonly whole: GroupRecord
  /** The trainers that exchange gradients with this one, and their starting state. It differs from `whole` if the model is split. */
  readonly record: GroupRecord
  /** This trainer's index in `record.members`. It is −1 if the trainer belongs to no replica and only hands over its part. */
  readonly rank: number
  readonly self: string
  /** Whether the replica has had this generation's starting state. */
  hasState = false
  /** Whether this trainer has reached the starting state, and offers it to the other members. */
  started = false
  readonly pause: StepPause
  readonly #ended = new AbortController()

  constructor(record: GroupRecord, self: string) {
    const part = record.members.find(m => m.trainer === self)?.part
    this.whole = record
    this.record = part === undefined ? record : recordOfPart(record, part)
    this.rank = this.record.members.findIndex(m => m.trainer === self)
    this.self = self
    this.pause = new StepPause(record.resume.step, record.members[0]?.trainer === self)
  }

  /** Aborted when the generation ends. A listener must stop the training loop before it returns, because a vote may follow at once. */
  get signal(): AbortSignal {
    return this.#ended.signal
  }

  /** Whether this trainer has yet to copy the starting state from another. */
  get lacksState(): boolean {
    return !this.hasState && this.record.resume.from.length > 0
  }

  end(): void {
    if (!this.signal.aborted) this.#ended.abort(new AbortedError(`generation ${this.record.generation} has ended`))
  }

  includes(trainer: string): boolean {
    return this.whole.members.some(m => m.trainer === trainer)
  }

  /** The member that copies the starting state and then passes it on to this trainer, if the holders have too many to serve. */
  get forwarder(): string | undefined {
    return this.#forwarders().get(this.record.members[this.rank]?.node ?? '')
  }

  /** Whether other members may ask this trainer for the starting state. */
  get isDonor(): boolean {
    const holders = new Set(this.record.resume.from)
    if (holders.has(this.self)) return this.record.members.some(({ trainer }) => !holders.has(trainer))
    return [...this.#forwarders().values()].includes(this.self)
  }

  #forwarders(): Map<string, string> {
    const from = new Set(this.record.resume.from)
    const holders = this.whole.members.filter(({ trainer }) => from.has(trainer))
    return forwardersOf(this.record.members, holders)
  }

  /** Applies the step that an earlier generation has left prepared if this one starts from it, and otherwise discards it. Call it first. */
  settle(replica: ReplicaState): void {
    const { origin, step } = this.record.resume
    settleAt(replica, replica.prepared?.origin === origin ? step : undefined)
  }

  /**
   * Brings the replica to the starting state. It keeps its own state if that matches, and otherwise copies the state from another member
   * and verifies the hash. The replica is not initialised during the copy, so a partial state is never reported in a vote.
   *
   * The caller performs each task and then resumes the generator. @throws AbortedError if the generation has ended by then
   *
   * @param preferred - the member to copy from. By default the ranks spread their requests over all that have the state.
   */
  *acquireState(replica: ReplicaState, preferred?: string): Generator<StateTask, void, string | undefined> {
    const { resume } = this.record
    const progress = parseProgress(resume)
    invariant(progress !== undefined, 'a group record holds a valid progress')
    this.signal.throwIfAborted()
    if (resume.origin !== undefined) return yield* this.#acquirePart(replica, progress, preferred)
    const sameStep = replica.initialised && replica.progress.step === resume.step
    if (resume.from.length === 0) {
      // No member has a state, so each one loads the checkpoint or the initial weights by itself. A replica at the step of a checkpoint
      // may have got there in a generation whose steps were discarded, and the record has no hash that would tell.
      if (!sameStep || resume.checkpoint !== undefined) yield* this.#perform({ type: 'load', checkpoint: resume.checkpoint })
      replica.progress = progress
      this.hasState = true
      return
    }
    // This trainer may have the right state even though its node did not vote. It keeps it, because a copy might never arrive.
    this.hasState = resume.from.includes(this.self) || (sameStep && (yield* this.#perform({ type: 'hash' })) === resume.hash)
    if (this.hasState) return
    const donor = preferred ?? resume.from[this.rank % resume.from.length]!
    replica.initialised = false
    yield* this.#perform({ type: 'fetch', donor })
    replica.progress = progress
    // The copy is complete, so if this generation ends while it is hashed, the next one may start from it.
    replica.initialised = true
    this.hasState = true
    const hash = yield* this.#perform({ type: 'hash' })
    replica.initialised = hash === resume.hash
    if (!replica.initialised) throw new Error(`the state received from ${donor} has hash ${hash}, but the group agreed on ${resume.hash}`)
  }

  /** A part is recognized by its origin and step. A hash would have to wait for the device, which may be waiting for another part. */
  *#acquirePart(replica: ReplicaState, progress: Progress, preferred?: string): Generator<StateTask, void, string | undefined> {
    const { from, origin, checkpoint } = this.record.resume
    this.hasState = replica.initialised && replica.origin === origin && replica.progress.step === progress.step
    if (this.hasState || this.rank < 0) return
    if (from.includes(this.self)) throw new Error(`this trainer no longer has the state of step ${progress.step} that it has reported`)
    replica.initialised = false
    replica.origin = origin
    yield* this.#perform(
      from.length === 0 ? { type: 'load', checkpoint } : { type: 'fetch', donor: preferred ?? from[this.rank % from.length]! }
    )
    replica.progress = progress
    replica.initialised = true
    this.hasState = true
  }

  *#perform(task: StateTask): Generator<StateTask, string | undefined, string | undefined> {
    const result = yield task
    this.signal.throwIfAborted()
    return result
  }
}
