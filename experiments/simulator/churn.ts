// Simulated failures. If all trainers are dead, the next ones restart from the last checkpoint, which `mesh compare` saves after each
// epoch. A run is reported as unfinished if no trainer will return, or if a thousand die without any progress.
import { InvalidParametersError, MalformedError, type Rng } from '../../common/index.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

/** A change to one slot: its trainer is killed or leaves gracefully, or a new trainer joins in it. */
export interface ChurnEvent {
  /** The virtual time in ms. */
  time: number
  event: 'kill' | 'leave' | 'join'
  slot: number
}

/** Either a list of events, or the means of exponentially distributed times to failure and to repair, in ms. */
export type ChurnSpec = { events: ChurnEvent[] } | { mtbf: number; repair: number }

/** The valid forms of `--churn`. */
export const churnForms = ['mtbf:MS,REPAIR_MS', 'trace:FILE']

/**
 * Parses `trace:churn.csv` or `mtbf:600000,30000`. The numbers are a trainer's mean time between failures and mean time to repair, in ms.
 *
 * @throws InvalidParametersError that lists the valid forms
 */
export function parseChurn(text: string): { mtbf: number; repair: number } | { file: string } {
  const [, name, rest = ''] = /^([a-z]+):(.+)$/s.exec(text) ?? []
  if (name === 'trace') return { file: rest }
  const [mtbf, repair, ...more] = rest.split(',').map(numberIn)
  if (name === 'mtbf' && more.length === 0 && mtbf! > 0 && repair! >= 0 && mtbf! + repair! < Number.POSITIVE_INFINITY) {
    return { mtbf: mtbf!, repair: repair! }
  }
  throw new InvalidParametersError(`there is no churn '${text.slice(0, 100)}'; give ${churnForms.join(' or ')}`)
}

/**
 * Reads a churn trace: CSV with the header `ms,event,slot`, events `kill`, `leave` and `join`, times ascending.
 *
 * @throws MalformedError that names the file and line
 */
export async function readChurnTrace(path: string, options: { signal?: AbortSignal } = {}): Promise<ChurnSpec> {
  return { events: parseChurnTrace(await readTable(path, 'the churn trace', options), path) }
}

/** @param name - the file's name in error messages */
export function parseChurnTrace(text: string, name: string): ChurnEvent[] {
  const events: ChurnEvent[] = []
  for (const { cells, text: line, where } of rowsOf(text, name, 'ms,event,slot')) {
    const [ms, event, slot = '', ...more] = cells
    const time = numberIn(ms)
    const known = event === 'kill' || event === 'leave' || event === 'join'
    if (more.length > 0 || !known || !/^\d{1,6}$/.test(slot) || !Number.isFinite(time)) {
      throw new MalformedError(`${where}: expected ms,event,slot with the event kill, leave or join, but got '${line}'`)
    }
    const before = events.at(-1)?.time ?? 0
    if (time < before) throw new MalformedError(`${where}: ${time} ms is earlier than ${before} ms; times must ascend from 0`)
    events.push({ time, event, slot: Number(slot) })
  }
  return events
}

/** Draws the next event of a slot whose trainer has just started or failed. `rng` is the slot's own generator. */
export function nextChurn(
  { mtbf, repair }: { mtbf: number; repair: number },
  slot: number,
  alive: boolean,
  now: number,
  rng: Rng
): ChurnEvent {
  const wait = -(alive ? mtbf : repair) * Math.log(1 - rng.float())
  return { time: now + wait, event: alive ? 'kill' : 'join', slot }
}
