// The clauses of a verdict that compare a job with one machine. A command rewrites the last verdict, so this file loads nothing large.
import { plain, time } from '../../common/text/index.ts'
import type { SpeedRemedy, SpeedVerdict } from '../../jobs/types.ts'

/** A smaller loss than this fraction is not named. */
const TOLERANCE = 0.05
/** A smaller gain is within the error of the estimate, and may really be a loss. */
const MIN_STATED_GAIN = 1.2

export const PLAIN_PYTHON_WINS = 'plain Python would beat a job on one machine, which has costs of its own'
const PLAIN_PYTHON_IS_ALONE = 'the estimate above is for plain Python, which is faster still'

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
export function wholeClause(verdict: SpeedVerdict, [group, alone] = sidesOf(verdict)): string {
  const { ms, aloneMs, maxAloneMs = aloneMs } = verdict.whole!
  return `${group} took ${time(ms)} from start to end, and ran ${comparison(aloneMs / ms, maxAloneMs / ms)} ${alone} alone (estimated)`
}

/** Returns the end of the clause that names a cause. */
export function advice([first, second]: SpeedRemedy[], subject = 'the job'): string {
  if (first === undefined) return ''
  const caveat = (second ?? first).settings?.interval === undefined ? '' : ', though it may then need more steps'
  const alternative = second === undefined ? '' : `, or ${second.action} about ${rounded(second.gain)} times`
  return `, and ${first.action} would make ${subject} about ${rounded(first.gain)} times as fast${alternative}${caveat}`
}

/**
 * Returns the lines for a terminal: the comparison, and the cause with its first remedy.
 *
 * @param addedMs - the time that a command has needed beyond its job
 */
export function verdictLines(message: string, verdict: SpeedVerdict, addedMs = 0): string[] {
  const { whole, remedies, trainers, machines, fastest } = verdict
  const clauses = plain(message).split('; ')
  // The verdict counts the machines of one group, but the whole time also covers those that have joined or left.
  const sides: [string, string] = ['the job', machines > 1 ? fastest : 'its fastest trainer']
  const compared = whole === undefined ? clauses[0] : wholeClause({ ...verdict, whole: { ...whole, ms: whole.ms + addedMs } }, sides)
  const lines = trainers > 1 ? [`speed: ${plain(compared)}`] : []
  const remedy = remedies.length > 0 ? `, and ${plain(remedies[0].action)} would make` : undefined
  const cause = remedy && clauses.find(clause => clause.includes(remedy))?.split(remedy)[0]
  if (cause) {
    // The whole time includes the start and the ending, which no remedy shortens.
    const gain = advice(remedies.slice(0, 1), whole === undefined ? 'the job' : 'the steps')
    return [...lines, `advice: ${cause}${plain(gain)}${clauses.includes(PLAIN_PYTHON_WINS) ? `; ${PLAIN_PYTHON_IS_ALONE}` : ''}`]
  }
  // Without a remedy, the last clause is the one that explains most.
  const last = clauses.at(-1)!.replace('their steps', `the steps of ${sidesOf(verdict)[0]}`)
  if (whole !== undefined && clauses.length === 2) return [`${lines[0]}; ${last.replace(/ (as|than) (\S+|the fastest one) alone$/, '')}`]
  return clauses.length > lines.length ? [...lines, `speed: ${last}`] : lines
}
