import { readFileSync } from 'node:fs'

const CAP_IPC_LOCK = 14n

/** Bytes of locked memory that this process may still have for RDMA; infinite without a bound, or with the capability to pass it. */
function lockableMemory(): number {
  const status = read('/proc/self/status')
  const effective = /^CapEff:\s*([0-9a-f]+)/m.exec(status)?.[1]
  if (effective !== undefined && (BigInt(`0x${effective}`) >> CAP_IPC_LOCK) & 1n) return Number.POSITIVE_INFINITY
  const limit = /^Max locked memory\s+(\S+)/m.exec(read('/proc/self/limits'))?.[1]
  if (limit === undefined || limit === 'unlimited') return Number.POSITIVE_INFINITY
  const pinned = Number(/^VmPin:\s*(\d+)/m.exec(status)?.[1] ?? 0) * 1024
  return Math.max(0, Number(limit) - pinned)
}

/** @returns in words for a user which setting to change when `needed` bytes are more than may be locked; undefined when they are not */
export function shortOfLockedMemory(needed: number): string | undefined {
  const free = lockableMemory()
  if (free >= needed) return undefined
  return (
    `RDMA needs ${needed / 1024} KiB of locked memory for a channel, 'ulimit -l' leaves ${Math.floor(free / 1024)}: raise it ('memlock' in ` +
    '/etc/security/limits.conf, LimitMEMLOCK= of a systemd unit), or leave RDMA out with --fabric shm,stream'
  )
}

function read(file: string): string {
  try {
    return readFileSync(file, 'utf8')
  } catch {
    return ''
  }
}
