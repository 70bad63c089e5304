import { readFileSync } from 'node:fs'
import { type Grants, noGrants } from './grants.ts'

/** What a process uses. */
export interface Usage {
  /** Resident memory, bytes. */
  rss: number
  /** Processor time since its start, ms. */
  cpu: number
}

/** Ticks of the kernel's accounting a second, the same on every Linux that programs see. */
const TICKS = 100

/** Undefined where the process is gone, or the system has no /proc. */
export function usageOf(pid: number): Usage | undefined {
  try {
    const status = readFileSync(`/proc/${pid}/status`, 'latin1')
    const stat = readFileSync(`/proc/${pid}/stat`, 'latin1')
    const rss = Number(/^VmRSS:\s+(\d+) kB/m.exec(status)?.[1] ?? 0) * 1024
    // The second field, the name, may hold anything, and ends with the last parenthesis.
    const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ')
    return { rss, cpu: ((Number(fields[11]) + Number(fields[12])) * 1000) / TICKS }
  } catch {
    return undefined
  }
}

/** What one process of deployed actors may use. */
export interface Limits extends Grants {
  /** Resident memory, bytes. @default 256 MiB */
  memory: number
  /** Processor time without yielding, ms. @default 5000 */
  stall: number
  /** Processors, on average over a minute. @default 2 */
  cpus: number
}

export const defaultLimits: Limits = { memory: 256 * 1024 * 1024, stall: 5000, cpus: 2, ...noGrants }

/** Between two looks at a process, ms. */
export const LOOK = 100
/** Without an answer for so long a process counts as stuck, whatever it uses, ms. */
const STUCK = 60_000
/** Over which processor time is averaged, ms. */
const MINUTE = 60_000

/** Finds out when a process is to be killed: what it uses goes in at every look. */
export class Watch {
  limits: Limits
  #asked: { at: number; cpu: number } | undefined
  /** Processor time by its last answer; the first look asks for one, and until it comes the process loads its code. */
  #answered = Number.NEGATIVE_INFINITY
  /** When it was asked last. */
  #last = 0
  #minute: { at: number; cpu: number } | undefined

  constructor(limits: Limits) {
    this.limits = limits
  }

  /** Whether it is to be asked for a sign of life now: it has worked since the last one, or may wait for what never comes. */
  asks(usage: Usage, now: number): boolean {
    if (this.#asked !== undefined || (usage.cpu - this.#answered < 50 && now - this.#last < STUCK / 2)) return false
    this.#asked = { at: now, cpu: usage.cpu }
    this.#last = now
    return true
  }

  answered(cpu: number): void {
    this.#asked = undefined
    this.#answered = cpu
  }

  /** Why it has to be killed; undefined when it may go on. */
  verdict(usage: Usage, now: number): string | undefined {
    const { memory, stall, cpus } = this.limits
    if (usage.rss > memory) {
      return `it was killed: it used ${Math.ceil(usage.rss / 1048576)} MiB of memory and may use ${Math.floor(memory / 1048576)}`
    }
    if (this.#asked !== undefined && usage.cpu - this.#asked.cpu > stall) {
      return `it was killed: it computed for ${stall / 1000} s without yielding`
    }
    if (this.#asked !== undefined && now - this.#asked.at > STUCK) return `it was killed: it did not yield for ${STUCK / 1000} s`
    this.#minute ??= { at: now, cpu: usage.cpu }
    if (usage.cpu - this.#minute.cpu > cpus * MINUTE) return `it was killed: it used more than ${cpus} processors over a minute`
    if (now - this.#minute.at > MINUTE) this.#minute = { at: now, cpu: usage.cpu }
    return undefined
  }
}
