import { readFileSync } from 'node:fs'
import { type Grants, noGrants } from './grants.ts'

/** The resources that a process uses. */
export interface Usage {
  /** Resident memory in bytes. */
  rss: number
  /** Its highest value so far, if the system records that. */
  peakRss?: number
  /** CPU time since the process started, in milliseconds. */
  cpu: number
}

/** USER_HZ, the unit of CPU times in /proc, which is the same on all Linux systems. */
const TICKS_PER_SECOND = 100

/** Returns undefined if the process has exited or the system has no /proc. */
export function usageOf(pid: number): Usage | undefined {
  try {
    const status = readFileSync(`/proc/${pid}/status`, 'latin1')
    const stat = readFileSync(`/proc/${pid}/stat`, 'latin1')
    const rss = Number(/^VmRSS:\s+(\d+) kB/m.exec(status)?.[1] ?? 0) * 1024
    const peakRss = Number(/^VmHWM:\s+(\d+) kB/m.exec(status)?.[1] ?? 0) * 1024
    // The second field is the process name. It may contain any character, and ends at the last parenthesis.
    const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ')
    return { rss, peakRss, cpu: ((Number(fields[11]) + Number(fields[12])) * 1000) / TICKS_PER_SECOND }
  } catch {
    return undefined
  }
}

/** The limits and grants of one sandbox process. */
export interface Limits extends Grants {
  /** Resident memory in bytes. @default 256 MiB */
  memory: number
  /** CPU time without yielding, in milliseconds. @default 5000 */
  stall: number
  /** CPUs, averaged over a minute. @default 2 */
  cpus: number
}

export const defaultLimits: Limits = { memory: 256 * 1024 * 1024, stall: 5000, cpus: 2, ...noGrants }

export const CHECK_INTERVAL_MS = 100
/** A process that leaves a ping unanswered for this long counts as stuck, even if it uses no CPU time. */
const PING_TIMEOUT_MS = 60_000
/** With a high limit on stalls, the time is this multiple of that limit, because a process may get only a part of a core. */
const TIMEOUT_PER_STALL = 12
/** CPU usage is averaged over this period. */
const CPU_WINDOW_MS = 60_000

/** Decides from periodic usage samples and pings when a process must be killed. */
export class Watchdog {
  limits: Limits
  /** The time and CPU time at which the unanswered ping was sent. */
  #ping: { at: number; cpu: number } | undefined
  /** The CPU time at the last answer. The first check always sends a ping, which the process answers once it has loaded its code. */
  #cpuAtAnswer = Number.NEGATIVE_INFINITY
  #lastPingAt = 0
  #window: { at: number; cpu: number } | undefined

  constructor(limits: Limits) {
    this.limits = limits
  }

  /** Whether to send a ping now, because the process has computed since its last answer or may be blocked. If so, records it as sent. */
  shouldPing(usage: Usage, now: number): boolean {
    if (this.#ping !== undefined || (usage.cpu - this.#cpuAtAnswer < 50 && now - this.#lastPingAt < PING_TIMEOUT_MS / 2)) return false
    this.#ping = { at: now, cpu: usage.cpu }
    this.#lastPingAt = now
    return true
  }

  /** The process has returned to its event loop, although the ping may still wait behind other work. */
  yielded(cpu: number, now: number): void {
    if (this.#ping !== undefined) this.#ping = { at: now, cpu }
  }

  answered(cpu: number): void {
    this.#ping = undefined
    this.#cpuAtAnswer = cpu
  }

  /** Returns undefined if the process is within its limits. */
  reasonToKill(usage: Usage, now: number): string | undefined {
    const { memory, stall, cpus } = this.limits
    const killed = (why: string, flag: string) => `it was killed: ${why}; raise the limit with mesh policy --${flag}`
    if (usage.rss > memory)
      return killed(
        `it used ${Math.ceil(usage.rss / 1048576)} MiB of memory, and the limit is ${Math.floor(memory / 1048576)} MiB`,
        'memory'
      )
    if (this.#ping !== undefined && usage.cpu - this.#ping.cpu > stall)
      return killed(`it computed for ${stall / 1000} s without yielding`, 'stall')
    const timeoutMs = Math.max(PING_TIMEOUT_MS, TIMEOUT_PER_STALL * stall)
    if (this.#ping !== undefined && now - this.#ping.at > timeoutMs) return killed(`it did not yield for ${timeoutMs / 1000} s`, 'stall')
    this.#window ??= { at: now, cpu: usage.cpu }
    if (usage.cpu - this.#window.cpu > cpus * CPU_WINDOW_MS)
      return killed(`it used more than ${cpus} processors over a minute`, 'processors')
    if (now - this.#window.at > CPU_WINDOW_MS) this.#window = { at: now, cpu: usage.cpu }
    return undefined
  }
}
