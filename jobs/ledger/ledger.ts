import { hash32, InvalidParametersError, MalformedError, mix32, TooLargeError } from '../../common/index.ts'

/** The work of a job. Each epoch's sample order is divided into ranges, and each range is to be trained once. */
export interface LedgerSpec {
  job: string
  /** The number of samples per epoch. */
  samples: number
  /** The number of samples per range. An epoch's last range may be shorter. */
  rangeSize: number
  epochs: number
}

/** The maximum number of trainers that can commit ranges in one job. A restarted trainer counts again. */
export const MAX_COMMITTERS = 65_535
/** The maximum number of ranges over all epochs. Each takes two bytes of memory. */
export const MAX_RANGES = 2 ** 28
/** An epoch is divided into parts with their own digests. These are the maximum number of parts and the minimum ranges per part. */
const MAX_PARTS = 256
const MIN_PART_RANGES = 1024
/** The maximum length of a trainer's name, in UTF-16 code units. */
export const MAX_NAME = 256

/** The commits of one epoch. */
export class EpochRecord {
  /** For each range, 1 + the index of a trainer that committed it, or 0 if it is not committed. */
  committer: Uint16Array
  /** The additional committers of ranges that were trained more than once. */
  extra = new Map<number, number[]>()
  /** The number of committed ranges. */
  ranges = 0
  /** The number of committed samples, each counted once. */
  samples = 0
  /** The number of samples in repeated commits of a range. */
  duplicated = 0
  /** The first range that is not committed. */
  low = 0
  /** A digest of the set of (range, trainer) pairs. It does not depend on the order in which they were added. */
  digest: [number, number] = [0, 0]
  /** The same digest for each part of the epoch, as consecutive pairs. */
  parts: Uint32Array

  constructor(ledger: Ledger) {
    this.committer = new Uint16Array(ledger.ranges)
    this.parts = new Uint32Array(2 * partsOf(ledger))
  }
}

/**
 * A grow-only set of (epoch, range, trainer) entries, each meaning that the trainer has trained and applied the range. Ledgers are merged
 * by union, which is commutative, associative and idempotent. All counts are derived from the set.
 */
export interface Ledger {
  readonly spec: LedgerSpec
  /** The number of ranges per epoch. */
  readonly ranges: number
  /** The number of ranges per part. An epoch's last part may be shorter. */
  readonly partSize: number
  readonly names: string[]
  readonly indices: Map<string, number>
  /** The record of each epoch, which is absent until the epoch's first commit. */
  readonly epochs: (EpochRecord | undefined)[]
  /** The first epoch that is not complete. */
  low: number
}

/**
 * Creates an empty ledger.
 *
 * @throws InvalidParametersError if a count in the specification is not a positive integer
 * @throws TooLargeError if it has more than {@link MAX_RANGES} ranges
 */
export function createLedger(spec: LedgerSpec): Ledger {
  for (const name of ['samples', 'rangeSize', 'epochs'] as const) {
    const value = spec[name]
    if (!(Number.isSafeInteger(value) && value >= 1))
      throw new InvalidParametersError(`${name} of a ledger must be a whole number of at least 1, not ${value}`)
  }
  const ranges = Math.ceil(spec.samples / spec.rangeSize)
  if (ranges * spec.epochs > MAX_RANGES) {
    throw new TooLargeError(
      `${spec.epochs} epochs of ${ranges} ranges exceed the limit of ${MAX_RANGES}; use a larger batch or fewer epochs`
    )
  }
  const partSize = Math.max(MIN_PART_RANGES, Math.ceil(ranges / MAX_PARTS))
  return { spec, ranges, partSize, names: [], indices: new Map(), epochs: [], low: 0 }
}

/** Returns the number of parts per epoch. */
export function partsOf({ ranges, partSize }: Ledger): number {
  return Math.ceil(ranges / partSize)
}

/** Returns the positions [start, end) of a range in its epoch's sample order. */
export function bounds({ spec }: Ledger, range: number): { start: number; end: number } {
  return { start: range * spec.rangeSize, end: Math.min((range + 1) * spec.rangeSize, spec.samples) }
}

/** Whether any trainer is known to have committed the range. */
export function isCommitted(ledger: Ledger, epoch: number, range: number): boolean {
  return (ledger.epochs[epoch]?.committer[range] ?? 0) !== 0
}

/** Whether every range of the epoch is committed. */
export function isComplete(ledger: Ledger, epoch: number): boolean {
  return ledger.epochs[epoch]?.ranges === ledger.ranges
}

/** Whether every range of every epoch is committed. */
export function isFinished(ledger: Ledger): boolean {
  return ledger.low === ledger.spec.epochs
}

/** Returns an epoch's sample counts. `committed` counts each sample once, and `duplicated` counts the repetitions. */
export function sampleCounts(ledger: Ledger, epoch: number): { committed: number; duplicated: number } {
  const record = ledger.epochs[epoch]
  return { committed: record?.samples ?? 0, duplicated: record?.duplicated ?? 0 }
}

/** Returns the number of samples committed over all epochs, as far as this trainer knows. */
export function committedSamples(ledger: Ledger): number {
  let samples = ledger.low * ledger.spec.samples
  for (let epoch = ledger.low; epoch < Math.min(ledger.low + 2, ledger.spec.epochs); epoch++)
    samples += sampleCounts(ledger, epoch).committed
  return samples
}

/** Returns the first uncommitted range at or after `from`, or `ledger.ranges` if there is none. */
export function nextUncommitted(ledger: Ledger, epoch: number, from: number): number {
  const record = ledger.epochs[epoch]
  if (record === undefined) return Math.min(from, ledger.ranges)
  let range = Math.max(from, record.low)
  while (range < ledger.ranges && record.committer[range] !== 0) range++
  return range
}

/**
 * Adds the entry (epoch, range, trainer).
 *
 * @returns whether the entry is new
 * @throws RangeError if the range does not exist; the caller must validate input from peers first
 * @throws MalformedError if the ledger would have more than {@link MAX_COMMITTERS} trainers
 */
export function commit(ledger: Ledger, epoch: number, range: number, trainer: string): boolean {
  if (!(epoch >= 0 && epoch < ledger.spec.epochs && range >= 0 && range < ledger.ranges))
    throw new RangeError(`range ${range} of epoch ${epoch} does not exist`)
  const index = indexOf(ledger, trainer)
  ledger.epochs[epoch] ??= new EpochRecord(ledger)
  const record = ledger.epochs[epoch]
  const { start, end } = bounds(ledger, range)
  const known = record.committer[range]
  if (known === index + 1) return false
  if (known === 0) {
    record.committer[range] = index + 1
    record.ranges++
    record.samples += end - start
    while (record.low < ledger.ranges && record.committer[record.low] !== 0) record.low++
    while (isComplete(ledger, ledger.low)) ledger.low++
  } else {
    const others = record.extra.get(range) ?? []
    if (others.includes(index)) return false
    others.push(index)
    record.extra.set(range, others)
    record.duplicated += end - start
  }
  const name = hash32(trainer)
  const part = Math.floor(range / ledger.partSize)
  const hash = [mix32(name ^ mix32(range)), mix32(mix32(name + range) + range)] as const
  for (const i of [0, 1] as const) {
    record.digest[i] = (record.digest[i] ^ hash[i]) >>> 0
    record.parts[2 * part + i] ^= hash[i]
  }
  return true
}

function indexOf(ledger: Ledger, trainer: string): number {
  const known = ledger.indices.get(trainer)
  if (known !== undefined) return known
  if (trainer.length === 0 || trainer.length > MAX_NAME)
    throw new MalformedError(`a trainer's name must have 1 to ${MAX_NAME} characters, not ${trainer.length}`)
  if (ledger.names.length >= MAX_COMMITTERS)
    throw new MalformedError(`more than ${MAX_COMMITTERS} trainers in the ledger of job ${ledger.spec.job}`)
  ledger.names.push(trainer)
  ledger.indices.set(trainer, ledger.names.length - 1)
  return ledger.names.length - 1
}
