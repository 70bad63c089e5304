import { checkFormatVersion, MalformedError } from '../../common/index.ts'
import { Reader, Writer } from '../bytes.ts'
import { commit, createLedger, type Ledger, type LedgerSpec, MAX_COMMITTERS, MAX_NAME } from './ledger.ts'

const VERSION = 2

/** The maximum number of ranges in one section, so that a section fits in a control message. */
export const MAX_SECTION_RANGES = 65_536

/**
 * Encodes a section of a ledger: the commits of the ranges [start, start + count) of an epoch. Each trainer's ranges are written as a
 * bitmap or as a list of runs, whichever is shorter.
 */
export function writeSection(
  writer: Writer,
  ledger: Ledger,
  epoch: number,
  start = 0,
  count = Math.min(MAX_SECTION_RANGES, ledger.ranges - start),
  nameless = false
): void {
  const record = ledger.epochs[epoch]
  const byTrainer = new Map<number, number[]>()
  const add = (trainer: number, range: number) => {
    const list = byTrainer.get(trainer)
    if (list === undefined) byTrainer.set(trainer, [range])
    else list.push(range)
  }
  for (let i = 0; i < count && record !== undefined; i++) {
    const index = record.committer[start + i]
    if (index === 0) continue
    add(nameless ? 0 : index - 1, i)
    const extra = record.extra.size > 0 ? record.extra.get(start + i) : undefined
    extra?.forEach((other, time) => {
      add(nameless ? time + 1 : other, i)
    })
  }
  writer.uint(epoch).uint(start).uint(count).uint(byTrainer.size)
  for (const [trainer, list] of byTrainer) {
    writer.text(nameless ? anonymousName(trainer) : ledger.names[trainer]!)
    const runs = writeRuns(list)
    const bitmap = Math.ceil(count / 8)
    if (runs.length <= bitmap) writer.byte(0).bytes(runs)
    else writer.byte(1).bytes(bitmapOf(list, bitmap))
  }
}

/**
 * Reads one section and merges it into the ledger.
 *
 * @returns the ranges that the section covers, and whether it contained new commits
 * @throws MalformedError if the section is invalid for this ledger; the commits before the error stay merged, which is harmless
 */
export function readSection(reader: Reader, ledger: Ledger): { epoch: number; start: number; count: number; news: boolean } {
  const epoch = reader.uint(ledger.spec.epochs - 1)
  const start = reader.uint(ledger.ranges - 1)
  const count = reader.uint(Math.min(MAX_SECTION_RANGES, ledger.ranges - start))
  const trainers = reader.uint(MAX_COMMITTERS)
  let news = false
  for (let i = 0; i < trainers; i++) {
    const name = reader.text(MAX_NAME * 3)
    const add = (range: number) => {
      if (commit(ledger, epoch, start + range, name)) news = true
    }
    const form = reader.byte()
    if (form === 0) readRuns(reader, count, add)
    else if (form === 1) readBitmap(reader, count, add)
    else throw reader.malformed(`an unknown range encoding ${form}`)
  }
  return { epoch, start, count, news }
}

/** The stored name for the nth committer of a range in a checkpoint. A later run does not need the real names, and there may be many. */
export const anonymousName = (n: number) => (n === 0 ? 'an earlier run' : `an earlier run, time ${n + 1}`)

/**
 * Encodes a whole ledger, including its epoch size and range size.
 *
 * @param nameless - whether to record only how many trainers committed each range, as checkpoints do
 */
export function encodeLedger(ledger: Ledger, nameless = false): Uint8Array {
  const { samples, rangeSize } = ledger.spec
  const writer = new Writer()
  writer.byte(VERSION).uint(samples).uint(rangeSize).uint(ledger.epochs.length)
  for (let epoch = 0; epoch < ledger.epochs.length; epoch++) {
    if (ledger.epochs[epoch] === undefined) continue
    for (let start = 0; start < ledger.ranges; start += MAX_SECTION_RANGES)
      writeSection(writer, ledger, epoch, start, Math.min(MAX_SECTION_RANGES, ledger.ranges - start), nameless)
  }
  return writer.finish()
}

/**
 * Merges the output of {@link encodeLedger} into `ledger`.
 *
 * @returns whether it contained new commits
 * @throws MalformedError if the bytes are invalid or use a different epoch size or range size
 */
export function mergeLedger(ledger: Ledger, bytes: Uint8Array): boolean {
  const reader = new Reader(bytes, 'a ledger')
  const { samples, rangeSize } = readHead(reader)
  if (samples !== ledger.spec.samples || rangeSize !== ledger.spec.rangeSize)
    throw reader.malformed(`${samples} samples in ranges of ${rangeSize}, not ${ledger.spec.samples} in ranges of ${ledger.spec.rangeSize}`)
  return readSections(reader, ledger)
}

/**
 * Decodes the output of {@link encodeLedger}. The result has only the epochs that had been started.
 *
 * @throws MalformedError, InvalidParametersError, TooLargeError
 */
export function decodeLedger(job: string, bytes: Uint8Array): Ledger {
  const reader = new Reader(bytes, 'a ledger')
  const ledger = createLedger({ job, ...readHead(reader) })
  readSections(reader, ledger)
  return ledger
}

function readHead(reader: Reader): Omit<LedgerSpec, 'job'> {
  const version = checkFormatVersion('the sample ledger', reader.byte(), VERSION)
  if (version !== VERSION) throw new MalformedError(`the sample ledger has format version ${version}, which no release has written`)
  const [samples, rangeSize, epochs] = [1, 2, 3].map(() => reader.uint(Number.MAX_SAFE_INTEGER)) as [number, number, number]
  return { samples, rangeSize, epochs: Math.max(1, epochs) }
}

function readSections(reader: Reader, ledger: Ledger): boolean {
  let news = false
  while (!reader.done) news = readSection(reader, ledger).news || news
  return news
}

/** Encodes the number of runs, followed by each run's preceding gap and its length minus one. */
function writeRuns(list: number[]): Uint8Array {
  const writer = new Writer()
  const runs: [gap: number, length: number][] = []
  let end = 0
  for (const range of list) {
    if (runs.length > 0 && range === end) runs[runs.length - 1][1]++
    else runs.push([range - end, 1])
    end = range + 1
  }
  writer.uint(runs.length)
  for (const [gap, length] of runs) writer.uint(gap).uint(length - 1)
  return writer.finish()
}

function readRuns(reader: Reader, count: number, add: (range: number) => void): void {
  const runs = reader.uint(count)
  let at = 0
  for (let i = 0; i < runs; i++) {
    at += reader.uint(count - at)
    if (at >= count) throw reader.malformed('a run past the end of its section')
    const length = reader.uint(count - at - 1) + 1
    for (let k = 0; k < length; k++) add(at++)
  }
}

function bitmapOf(list: number[], length: number): Uint8Array {
  const bytes = new Uint8Array(length)
  for (const range of list) bytes[range >> 3] |= 1 << (range & 7)
  return bytes
}

function readBitmap(reader: Reader, count: number, add: (range: number) => void): void {
  const bytes = reader.bytes(Math.ceil(count / 8))
  for (let i = 0; i < count; i++) if ((bytes[i >> 3] >> (i & 7)) & 1) add(i)
}
