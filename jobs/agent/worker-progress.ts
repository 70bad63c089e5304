// Tells a worker that is busy with a large state from one that hangs. It asks Linux, because a busy worker may not answer.
import { readFileSync } from 'node:fs'
import { readdir, readlink, stat } from 'node:fs/promises'
import { DeadlineError, orTimeout } from '../../common/index.ts'
import type { LocalWorker } from './local-job.ts'

const ANSWER_TIMEOUT_MS = 1000

interface StallLimit {
  /** Returns a number that changes while the work advances. An error counts as no change. */
  measure(): number | Promise<number>
  /** That number before the work has begun. */
  initial: number
  stallMs: number
  /** How often it is measured within that time. */
  samples: number
}

/** Awaits `work` for as long as it advances. The work is not cancelled. @throws DeadlineError if it has stalled */
export async function unlessStalled<T>(work: Promise<T>, { measure, initial, stallMs, samples }: StallLimit): Promise<T> {
  const finished = work.then(value => ({ value }))
  const sample = async () => await measure()
  for (let last = initial, unchanged = 0; unchanged < samples;) {
    const result = await orTimeout(finished, stallMs / samples, () => undefined)
    if (result !== undefined) return result.value
    const now = await sample().catch(() => last)
    unchanged = now === last ? unchanged + 1 : 0
    last = now
  }
  throw new DeadlineError(`the trainer has made no progress for ${Math.round(stallMs / 1000)} s`)
}

/** Returns the CPU time of a process's event loop in clock ticks, or 0 if the process has ended or the system does not say. */
export function eventLoopTicks(pid: number | undefined): number {
  try {
    const fields = readFileSync(`/proc/${pid}/task/${pid}/stat`, 'utf8').split(') ').at(-1)!.split(' ')
    const [user, system] = fields.slice(11, 13)
    return Number(user) + Number(system)
  } catch {
    return 0
  }
}

/** Returns a number that changes while a worker writes a file, or works on or exchanges its state. Only trainers report the latter. */
export async function workerProgress(host: LocalWorker['host'] | undefined, self: string): Promise<number> {
  const asking = host?.call('stateProgress', null, self, { deadline: ANSWER_TIMEOUT_MS })
  const counters = await Promise.allSettled([unfinishedBytes(host?.pid), asking])
  return counters.reduce((sum, counter) => sum + (counter.status === 'fulfilled' ? Number(counter.value ?? 0) : 0), 0)
}

/** Returns the size of the files that a process is writing with `writeAtomically`. @throws if it has ended, or the system has no /proc */
export async function unfinishedBytes(pid: number | undefined): Promise<number> {
  const folder = `/proc/${pid}/fd`
  const sizeOf = async (link: string) => ((await readlink(link)).endsWith('.part') ? (await stat(link)).size : 0)
  // A file may have been closed since the listing.
  const sizes = await Promise.all((await readdir(folder)).map(name => sizeOf(`${folder}/${name}`).catch(() => 0)))
  return sizes.reduce((sum, size) => sum + size, 0)
}
