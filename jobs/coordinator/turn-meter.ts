import type { CoordinatorUsage } from '../actors.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { advance, FRESH_TURN } from '../queue/turn-core.ts'
import type { Restarts, Turn } from '../queue/types.ts'
import type { Heartbeat } from '../records.ts'
import { isAllocated, whyUnsaved } from './members.ts'
import type { CoordinatorState } from './state.ts'

/** Feeds what a coordinator sees of its job to queue/turn-core.ts, and keeps what has to outlast a turn. */
export class TurnMeter {
  readonly #job: LocalJob
  readonly #state: CoordinatorState
  #turn: Turn | undefined
  #ranMs = 0
  #earlierTurnsMs = 0
  #stopMs: number | undefined
  #restarts: Restarts | undefined
  #saveId: number | undefined
  #partsDone: number | undefined
  /** The workers of a script's current start. */
  #ranks: string | undefined

  constructor(job: LocalJob, state: CoordinatorState) {
    this.#job = job
    this.#state = state
  }

  get restarts(): Restarts | undefined {
    return this.#restarts ?? this.#job.usage?.account.restarts
  }

  get usage(): Pick<CoordinatorUsage, 'ran' | 'turn' | 'stopMs' | 'restarts'> {
    return {
      ran: Math.round(this.#ranMs),
      ...(this.#turn !== undefined && { turn: this.#turn }),
      ...(this.#stopMs !== undefined && { stopMs: this.#stopMs }),
      ...(this.#restarts !== undefined && { restarts: this.#restarts })
    }
  }

  heard({ saveId, restarts }: Heartbeat): void {
    this.#saveId = saveId ?? this.#saveId
    if (restarts !== undefined && restarts.restarts >= (this.restarts?.restarts ?? 0)) this.#restarts = restarts
  }

  /** Notes how many of the job's parts are done. Each new one is a save. */
  partsDone(count: number): void {
    if (count > (this.#partsDone ?? count)) this.#saveId = count
    this.#partsDone = count
  }

  /** Ends the turn of a job that has been preempted. @param stopMs - how long it took to save and stop */
  stopped(stopMs: number): void {
    this.#stopMs = Math.round(stopMs)
    this.#end()
  }

  /**
   * @param slots - the slots that the job holds
   * @param firstStep - the step at which its trainers began
   */
  pass(elapsedMs: number, slots: readonly string[], firstStep: number): void {
    if (slots.length === 0) {
      this.#end()
      return
    }
    const [s, account] = [this.#state, this.#job.usage?.account]
    if (this.#turn === undefined) {
      // Workers that this coordinator has not started are in a turn that an earlier one has measured so far.
      this.#turn = (s.trainers.size > 0 ? account?.turn : undefined) ?? FRESH_TURN
      this.#earlierTurnsMs = Math.max(0, (account?.ran ?? 0) - this.#turn.heldMs)
    }
    if (this.#hasRestarted()) this.#turn = { ...FRESH_TURN, ...(this.#saveId !== undefined && { saveId: this.#saveId }) }
    this.#ranMs += elapsedMs
    const hasStepped = [...s.trainers.values()].some(e => e.progress.step > firstStep)
    const seen = {
      // Waiting for a quorum is neither work nor part of the job's start.
      elapsedMs: s.phase === 'paused' ? 0 : elapsedMs,
      isWorking: s.phase === 'running' && (hasStepped || s.idles === true || this.#job.saving !== 'on request'),
      saveId: this.#saveId,
      cannotSave: whyUnsaved(s) !== undefined,
      isLeaving: s.requeueing || (this.#turn.state !== 'unsaved' && this.#isMoving(slots))
    }
    this.#turn = advance(this.#turn, this.#job.saving, seen, { stopMs: this.#stopMs ?? account?.stopMs ?? 0, ranMs: this.#earlierTurnsMs })
  }

  /** Whether a script is about to restart on other devices. */
  #isMoving(slots: readonly string[]): boolean {
    const s = this.#state
    if (!s.runsScript || s.group === undefined) return false
    const ranks = new Set(s.group.members.map(member => member.slot))
    return slots.some(slot => !isAllocated(s, slot) || !ranks.has(slot))
  }

  /** Whether a script has just been started again on other workers, which costs it another start. */
  #hasRestarted(): boolean {
    const s = this.#state
    if (!s.runsScript || s.phase !== 'running') return false
    const before = this.#ranks
    this.#ranks = s.group?.members.map(member => member.trainer).join()
    return before !== undefined && before !== this.#ranks
  }

  #end(): void {
    this.#turn = undefined
    this.#saveId = undefined
    this.#ranks = undefined
  }
}
