import { counted, time } from '../../common/text/index.ts'
import type { Journal } from '../events/journal.ts'
import type { GroupRecord } from '../records.ts'

/** Whether a generation has none of the state that the previous one has trained. */
export function startsOver({ resume }: GroupRecord, before: GroupRecord): boolean {
  return resume.step < before.resume.step || !before.members.some(member => resume.from.includes(member.trainer))
}

/** Follows a job's steps, so that a return to an earlier one can be reported with its cost. */
export class LostWork {
  #first: { step: number; at: number } | undefined
  #last: { step: number; at: number } | undefined
  #hasHeard = false

  reached(step: number, at: number): void {
    if (step <= (this.#last?.step ?? 0)) return
    this.#hasHeard = true
    this.#last = { step, at }
    this.#first ??= this.#last
  }

  /** A coordinator that has taken over after the loss has heard of no step. */
  get hasHeard(): boolean {
    return this.#hasHeard
  }

  forget(): void {
    this.#first = this.#last = undefined
  }

  /** Returns the warning for a job that continues from `step`, if it had come further. The very last steps may not have been reported. */
  returnTo(step: number): string | undefined {
    const [first, last] = [this.#first, this.#last]
    this.forget()
    if (first === undefined || last === undefined || last.step <= step) return undefined
    const lost = last.step - step
    const duration = first === last ? '' : `, or about ${time((lost * (last.at - first.at)) / (last.step - first.step))} of training`
    return `no trainer has the job's latest state, so it returns to step ${step} and loses at least ${counted(lost, 'step')}${duration}`
  }
}

/** Reads the steps that this node's trainers have reported so far, since the latest of them began. */
export async function loggedWork(journal: Journal): Promise<LostWork> {
  const work = new LostWork()
  const until = Date.now()
  const trainers = new Set<string>()
  for await (const entry of journal.read({ live: false })) {
    if (entry?.event.type !== 'metrics' || entry.time > until) continue
    const { trainer, step } = entry.event
    // The time before a trainer's first step is no training.
    if (!trainers.has(trainer)) work.forget()
    trainers.add(trainer)
    work.reached(step, entry.time)
  }
  return work
}
