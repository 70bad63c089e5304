import { z } from 'zod'
import { REPORT_INTERVAL_MS, USAGE_HALF_LIFE_MS } from './limits.ts'
import { type Account, accountSchema } from './types.ts'

const count = z.number().nonnegative().max(Number.MAX_SAFE_INTEGER)

/** The usage report that a job's coordinator sends to the job's actor. */
export const usageSchema = z.object({
  /** A random id of this activation of the coordinator. `crew` is the stored name. */
  crew: z.string().max(64),
  /** The device-milliseconds that this activation has counted so far. */
  counted: count,
  phase: accountSchema.shape.phase,
  /** The job's current priority, including aging. */
  granted: z.number(),
  /** The plan's `floor`, which is the starting tag of a job that becomes runnable now. */
  floor: count,
  begun: z.boolean(),
  ...accountSchema.pick({ unfit: true, devices: true, turn: true, stopMs: true, restarts: true }).shape,
  /** The milliseconds for which the job has held devices under this activation. */
  ran: count
})

export type Usage = z.infer<typeof usageSchema>

/** An account together with the last report, which makes reports idempotent. */
export interface Ledgered {
  account: Account
  /** The activation of the coordinator that reported last, and its counts. */
  last: { crew: string; counted: number; ran: number }
}

/**
 * Adds a coordinator's report to an account. A repeated report adds nothing, because the counts are cumulative.
 *
 * @param now - milliseconds since 1970
 */
export function book(before: Ledgered, usage: Usage, now: number): Ledgered {
  const { account } = before
  const { counted, ran } = before.last.crew === usage.crew ? before.last : { counted: 0, ran: 0 }
  const last = { crew: usage.crew, counted: Math.max(counted, usage.counted), ran: Math.max(ran, usage.ran) }
  const spent = last.counted - counted
  const { turn, stopMs = account.stopMs, restarts = account.restarts } = usage
  const changed = usage.phase !== account.phase
  // A job earns no credit while it is blocked, only while it waits for devices that other jobs hold.
  const tag = account.phase === 'blocked' ? Math.max(account.tag, usage.floor) : account.tag
  return {
    account: {
      phase: usage.phase,
      since: changed ? now : account.since,
      granted: usage.phase === 'running' ? (changed ? usage.granted : account.granted) : 0,
      tag: tag + spent,
      used: account.used + spent,
      recent: { used: recentUsage(account, now) + spent, at: now },
      turns: account.turns + (changed && usage.phase === 'running' ? 1 : 0),
      preempted: account.preempted + (changed && account.phase === 'running' && usage.phase === 'waiting' ? 1 : 0),
      begun: account.begun || usage.begun,
      unfit: usage.unfit,
      devices: usage.devices,
      ran: account.ran + last.ran - ran,
      ...(turn !== undefined && { turn }),
      ...(stopMs !== undefined && { stopMs }),
      ...(restarts !== undefined && { restarts })
    },
    last
  }
}

/** Returns the device-milliseconds of a job that ends now, including those since its last report. */
export function finalUsage(account: Account, now: number): number {
  return account.used + account.devices * unreportedMs(account, now)
}

/** Returns the milliseconds for which a job has held any devices, including those since its last report. */
export function timeHeld(account: Account, now: number): number {
  return account.ran + (account.devices > 0 ? unreportedMs(account, now) : 0)
}

function unreportedMs({ recent }: Account, now: number): number {
  // A longer silence means that the job's nodes were down.
  return Math.min(REPORT_INTERVAL_MS, Math.max(0, now - (recent?.at ?? now)))
}

/** Returns the device-milliseconds that a job has used, of which older ones count less. */
export function recentUsage({ recent }: Pick<Account, 'recent'>, now: number): number {
  return recent === undefined ? 0 : recent.used * 2 ** (-Math.max(0, now - recent.at) / USAGE_HALF_LIFE_MS)
}
