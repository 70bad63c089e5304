// Decides which slots a job keeps until its turn is over (see turn-core.ts), and which jobs may take them all the same.
import { priorityOf } from './rank-core.ts'
import type { QueuedJob, QueueSlot, Turn } from './types.ts'

/** Maps each pinned slot to the job that holds it. */
export type Pins = Map<string, QueuedJob>

/** Returns the state of the turn of a job that holds slots. Until the job has reported one, the plan assumes the worst. */
function turnOf({ saving, account }: QueuedJob): Turn['state'] {
  if (saving === undefined) return 'over'
  return account.turn?.state ?? (saving === 'on request' ? 'saved' : 'unsaved')
}

/** Whether a job holds this slot, would lose work if it left now, and need not leave. */
export function staysOn(job: QueuedJob, { holder, drained }: QueueSlot): boolean {
  return holder === job.job && turnOf(job) === 'unsaved' && drained !== 'now'
}

/** Whether a job restarts whenever its slots change. Other jobs grow and shrink while they run. */
export function isRigid({ saving, nodes }: QueuedJob): boolean {
  return saving !== undefined && (nodes !== undefined || saving === 'never')
}

/** Returns the slots that jobs keep: all of those of a rigid job, and otherwise the job's minimum. */
export function pinsOf(jobs: readonly QueuedJob[], slots: readonly QueueSlot[]): Pins {
  const pins: Pins = new Map()
  const byHolder = Map.groupBy(slots, slot => slot.holder)
  for (const job of jobs) {
    if (job.state !== 'ready' || turnOf(job) === 'over') continue
    const held = (byHolder.get(job.job) ?? []).filter(slot => !slot.drained || staysOn(job, slot)).map(slot => slot.name)
    // Two jobs that have each got a part of their first slots must not wait for one another.
    if (held.length < job.min && !job.account.begun) continue
    // The script of `mesh python` goes on computing on the job's first slot, whoever holds it.
    const inOrder = held.toSorted().sort((a, b) => Number(b === job.firstSlot) - Number(a === job.firstSlot))
    for (const name of isRigid(job) ? held : inOrder.slice(0, job.min)) pins.set(name, job)
  }
  return pins
}

/**
 * Whether a job may take the pinned slots of another. Only a higher priority may, and waiting does not earn that. If `holder` has got its
 * slots by waiting, the jobs that it has passed cannot take them back before it has made use of them.
 */
export function outranks(job: QueuedJob, holder: QueuedJob, now: number): boolean {
  const { saving, account } = holder
  const wasPassed = saving === 'on request' && job.submitted < account.since
  return job.priority > Math.max(priorityOf(holder, now), wasPassed ? account.granted : 0)
}
