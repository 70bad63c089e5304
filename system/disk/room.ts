import { setTimeout as sleep } from 'node:timers/promises'
import { freeBytesOf, isDiskFull } from './usage.ts'

const POLL_INTERVAL_MS = 2000
/** Each attempt fills the disk for everyone, so it waits for more free space. A quota does not show there, and is tried this often. */
const RETRY_INTERVAL_MS = 60_000
const TIMEOUT_MS = 3_600_000

/** Repeats a write to a folder whose disk has been full. @throws its error if that has another cause, or after an hour */
export async function untilThereIsRoom<T>(folder: string, write: () => Promise<T>): Promise<T> {
  const free = async (): Promise<number> => (await freeBytesOf(folder)) ?? 0
  const until = performance.now() + TIMEOUT_MS
  for (;;) {
    const [before, retryAt] = [await free(), performance.now() + RETRY_INTERVAL_MS]
    while ((await free()) <= before && performance.now() < retryAt) await sleep(POLL_INTERVAL_MS)
    try {
      return await write()
    } catch (error) {
      if (!isDiskFull(error) || performance.now() > until) throw error
    }
  }
}
