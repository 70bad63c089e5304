import { setTimeout } from 'node:timers/promises'
import { InUseError } from '../../common/index.ts'
import { acquireHostLock, tryHostLock } from '../../datasets/index.ts'

/** A trainer whose node was killed exits, and so releases its GPU, within this time. */
const RELEASE_TIMEOUT_MS = 3000

/**
 * Locks a GPU for this process. The lock covers the whole host, because several nodes on one machine offer the same GPUs.
 *
 * @param uuid - the vendor's UUID of the device
 * @param options.timeoutMs - how long to wait for another process to release the GPU
 * @returns a function that releases the lock
 * @throws InUseError if another process holds the lock
 */
export async function holdDevice(uuid: string, { timeoutMs = RELEASE_TIMEOUT_MS } = {}): Promise<() => void> {
  const end = performance.now() + timeoutMs
  for (;;) {
    const release = await acquireHostLock(nameOf(uuid))
    if (release !== undefined) return release
    if (performance.now() >= end) {
      throw new InUseError(`another node on this machine holds ${uuid}; run only one node per machine, or start the others with --gpus 0`)
    }
    await setTimeout(100)
  }
}

/** Locks a GPU for an actor or program of this node without waiting. Returns undefined if another process holds the lock. */
export function holdDeviceNow(uuid: string): (() => void) | undefined {
  return tryHostLock(nameOf(uuid))
}

function nameOf(uuid: string): string {
  return `device/${uuid}`
}
