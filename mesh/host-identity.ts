import { createHash } from 'node:crypto'
import { readFileSync, readlinkSync } from 'node:fs'

/**
 * Returns an id that is equal for processes that can share named memory, which requires the same kernel and the same PID namespace. The id
 * is a hash, so it reveals nothing else. It is undefined if the kernel does not provide this information.
 */
export function hostIdentity(): string | undefined {
  try {
    const boot = readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim()
    return createHash('sha256')
      .update(`gradmesh host ${boot} ${readlinkSync('/proc/self/ns/pid')}`)
      .digest('hex')
      .slice(0, 32)
  } catch {
    return undefined
  }
}
