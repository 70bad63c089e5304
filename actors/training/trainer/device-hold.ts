import { InUseError, pause, systemClock } from '../../../common/index.ts'
import { acquireHostLock, tryHostLock } from '../../../datasets/index.ts'

/** A trainer whose node was killed is gone within so long, ms. */
const PATIENCE = 3000

/**
 * Holds a GPU for this process among all of its host: several nodes of one machine offer the same.
 *
 * @param uuid - the vendor's own id of the device
 * @param options.patience - how long another holder may take to go, ms
 * @returns gives it back
 * @throws InUseError when another process holds it
 */
export async function holdDevice(uuid: string, options: { patience?: number; signal?: AbortSignal } = {}): Promise<() => void> {
  const { patience = PATIENCE, signal = new AbortController().signal } = options
  const end = performance.now() + patience
  for (;;) {
    const release = await acquireHostLock(nameOf(uuid))
    if (release !== undefined) return release
    if (performance.now() >= end) {
      throw new InUseError(`another node on this machine holds ${uuid}; start nodes that share it with --gpus 0, or one alone`)
    }
    await pause(systemClock, 100, signal)
  }
}

/** The same at once, for an actor or a program of this node; undefined when another process holds it. */
export function holdDeviceNow(uuid: string): (() => void) | undefined {
  return tryHostLock(nameOf(uuid))
}

function nameOf(uuid: string): string {
  return `device/${uuid}`
}
