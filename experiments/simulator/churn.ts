import { InvalidParametersError, MalformedError, type Rng } from '../../common/index.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

/** Something that happens to the trainer of a slot: killed, leaving in good order, or a fresh one taking the slot. */
export interface ChurnEvent {
  /** Virtual ms. */
  time: number
  event: 'kill' | 'leave' | 'join'
  slot: number
}

/** Deaths and newcomers: from a list, or drawn with exponential times between failures and until repair. */
export type ChurnSpec = { events: ChurnEvent[] } | { mtbf: number; repair: number }

/** What `--churn` may say. */
export const churnForms = ['mtbf:MS,REPAIR_MS', 'trace:FILE']

/**
 * The churn that `text` names: `mtbf:600000,30000` (ms between the failures of one trainer, and until a fresh one comes, in the mean), `trace:churn.csv`.
 *
 * @throws InvalidParametersError that lists the forms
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
 * @throws MalformedError naming file and line
 */
export async function readChurnTrace(path: string, options: { signal?: AbortSignal } = {}): Promise<ChurnSpec> {
  return { events: parseChurnTrace(await readTable(path, 'the churn trace', options), path) }
}

/** @param name - what messages call it */
export function parseChurnTrace(text: string, name: string): ChurnEvent[] {
  const events: ChurnEvent[] = []
  for (const { cells, text: line, where } of rowsOf(text, name, 'ms,event,slot')) {
    const [ms, event, slot = '', ...more] = cells
    const time = numberIn(ms)
    const known = event === 'kill' || event === 'leave' || event === 'join'
    if (more.length > 0 || !known || !/^\d{1,6}$/.test(slot) || !Number.isFinite(time)) {
      throw new MalformedError(`${where}: '${line}' is not ms,event,slot with event kill, leave or join`)
    }
    const before = events.at(-1)?.time ?? 0
    if (time < before) throw new MalformedError(`${where}: ${time} ms lies before ${before} ms; times ascend from 0`)
    events.push({ time, event, slot: Number(slot) })
  }
  return events
}

/** The next event of a slot whose trainer just began or ended, by mean times; from the slot's own generator. */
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
