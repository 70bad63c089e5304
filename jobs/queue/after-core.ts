import type { JobResult, Scheduling } from '../records.ts'

/** The final state of a job. */
export type Exit = JobResult['state']

/** A dependency: a job that must end first, and the state in which it must end. `any` accepts every final state. */
export type After = Scheduling['after'][number]

export type Readiness =
  | { state: 'ready' }
  /** Some dependencies have not ended. `waits` is a message that names them. */
  | { state: 'blocked'; waits: string }
  /** The dependencies can no longer be satisfied. */
  | { state: 'never'; reason: string }

/**
 * Returns whether a job's dependencies allow it to run.
 *
 * @param exitOf - returns a job's final state, `running` if it has not ended, or undefined if the job is unknown
 */
export function readinessOf(after: readonly After[], exitOf: (job: string) => Exit | 'running' | undefined): Readiness {
  const waits: string[] = []
  for (const { job: first, exit } of after) {
    const ended = exitOf(first)
    if (ended === undefined) waits.push(`job ${first}, which this node does not know`)
    else if (ended === 'running') waits.push(`job ${first}`)
    else if (exit !== 'any' && ended !== exit)
      return { state: 'never', reason: `not started: it comes after job ${first}, which is ${ended}` }
  }
  if (waits.length === 0) return { state: 'ready' }
  return { state: 'blocked', waits: `waits for the end of ${waits.join(' and of ')}` }
}

/** Returns a cycle of dependencies that `job` is part of or depends on, if there is one. */
export function cycleFrom(job: string, afterOf: (job: string) => readonly { job: string }[]): string[] | undefined {
  const path: string[] = []
  const clear = new Set<string>()
  const visit = (name: string): string[] | undefined => {
    const at = path.indexOf(name)
    if (at >= 0) return path.slice(at)
    if (clear.has(name)) return undefined
    path.push(name)
    for (const before of afterOf(name)) {
      const found = visit(before.job)
      if (found !== undefined) return found
    }
    path.pop()
    clear.add(name)
    return undefined
  }
  return visit(job)
}
