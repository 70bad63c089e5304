// The clauses of a verdict that compare a job with one machine. A command rewrites the last verdict, so this file loads nothing large.
import { time } from '../../../../common/text/index.ts'
import type { SpeedVerdict } from '../../../jobs/types.ts'

/** A smaller loss than this fraction is not named. */
const TOLERANCE = 0.05
/** A smaller gain is within the error of the estimate, and may really be a loss. */
const MIN_STATED_GAIN = 1.2

export const rounded = (factor: number): string => factor.toFixed(factor < 9.95 ? 1 : 0)

/** Words a speedup, or the range in which it lies. */
export function comparison(least: number, most = least): string {
  if (most < 1 - TOLERANCE) return `${most > least ? 'at least ' : ''}${rounded(1 / most)} times slower than`
  if (most > least) return `at ${rounded(least)} to ${rounded(most)} times the speed of`
  return least >= MIN_STATED_GAIN ? `${rounded(least)} times as fast as` : 'about as fast as'
}

export function sidesOf({ machines, trainers, fastest }: SpeedVerdict): [group: string, alone: string] {
  return machines > 1 ? [`${machines} machines`, fastest] : [`${trainers} trainers`, 'the fastest one']
}

/** Returns the first clause of a verdict that has `whole`. */
export function wholeClause(verdict: SpeedVerdict): string {
  const { ms, aloneMs, maxAloneMs = aloneMs } = verdict.whole!
  const [group, alone] = sidesOf(verdict)
  return `${group} took ${time(ms)} from start to end, and ran ${comparison(aloneMs / ms, maxAloneMs / ms)} ${alone} alone (estimated)`
}

/** Returns the sentence of such a verdict for a command that has needed `addedMs` beyond its job. */
export function withAddedTime({ message, verdict }: { message: string; verdict: SpeedVerdict }, addedMs: number): string {
  const whole = { ...verdict.whole!, ms: verdict.whole!.ms + addedMs }
  return wholeClause({ ...verdict, whole }) + message.slice(message.indexOf(';'))
}
