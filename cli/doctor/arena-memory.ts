/** Measures the shared memory in which trainers keep states and gradients. */
import { readdirSync, readlinkSync, statSync } from 'node:fs'

const BLOCK_BYTES = 512

/** Returns the bytes that the kernel has allocated for the arenas of some processes. An arena that several have open counts once. */
export function arenaBytes(pids: readonly number[]): number {
  const sizes = new Map<string, number>()
  for (const pid of pids) {
    for (const descriptor of unlessGone(() => readdirSync(`/proc/${pid}/fd`)) ?? []) {
      const path = `/proc/${pid}/fd/${descriptor}`
      const name = unlessGone(() => readlinkSync(path))
      if (name?.startsWith('/memfd:gradmesh-')) sizes.set(name, BLOCK_BYTES * (unlessGone(() => statSync(path).blocks) ?? 0))
    }
  }
  return [...sizes.values()].reduce((sum, size) => sum + size, 0)
}

function unlessGone<T>(read: () => T): T | undefined {
  try {
    return read()
  } catch {
    // The process has ended, has closed the file, or belongs to another user.
    return undefined
  }
}
