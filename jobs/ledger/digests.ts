import { Writer } from '../bytes.ts'
import { type Ledger, partsOf } from './ledger.ts'
import { type Digest, MAX_BODY_BYTES, MAX_DIGESTS } from './messages.ts'
import { MAX_SECTION_RANGES, writeSection } from './sections.ts'

/** The number of latest epochs with per-part digests. Trainers work on two epochs, and some may not have seen the previous one end. */
const ACTIVE_EPOCHS = 3

/** Summarizes a ledger with one digest for each of the latest epochs, and one for all earlier epochs together. */
export function digestsOf(ledger: Ledger): Digest[] {
  const end = ledger.epochs.length
  const start = Math.max(0, end - MAX_DIGESTS)
  const digests: Digest[] = []
  if (start > 0) digests.push(digestBelow(ledger, start))
  for (let epoch = start; epoch < end; epoch++) {
    const parts = epoch >= end - ACTIVE_EPOCHS && partsOf(ledger) > 1 ? ledger.epochs[epoch]?.parts : undefined
    digests.push({ ...digestOf(ledger, epoch), ...(parts === undefined ? {} : { parts }) })
  }
  return digests
}

/** The space for sections in a message, after reserving space for the sender's claim. */
const MAX_SECTION_BYTES = MAX_BODY_BYTES - 4096

/** Whether `ledger` has at least as many committed ranges as each of a peer's digests. */
export function holdsAll(ledger: Ledger, digests: readonly Digest[]): boolean {
  return digests.every(({ epoch, below, ranges }) => (below ? digestBelow(ledger, epoch) : digestOf(ledger, epoch)).ranges >= ranges)
}

/** Returns the sections that the sender of `digests` may be missing, split into messages that fit {@link MAX_BODY_BYTES}. */
export function missingSections(ledger: Ledger, digests: Digest[]): Uint8Array[] {
  const equal = new Set<number>()
  const parts = new Map<number, Uint32Array>()
  for (const theirs of digests) {
    const ours = theirs.below ? digestBelow(ledger, theirs.epoch) : digestOf(ledger, theirs.epoch)
    if (ours.ranges !== theirs.ranges || ours.hash[0] !== theirs.hash[0] || ours.hash[1] !== theirs.hash[1]) {
      if (theirs.parts !== undefined) parts.set(theirs.epoch, theirs.parts)
      continue
    }
    for (let epoch = theirs.below ? 0 : theirs.epoch; epoch <= theirs.epoch - (theirs.below ? 1 : 0); epoch++) equal.add(epoch)
  }
  const messages: Uint8Array[] = []
  let writer = new Writer()
  const add = (epoch: number, start: number, count: number): void => {
    const section = new Writer()
    writeSection(section, ledger, epoch, start, count)
    if (section.length > MAX_SECTION_BYTES && count > 1) {
      const half = count >> 1
      add(epoch, start, half)
      add(epoch, start + half, count - half)
      return
    }
    if (writer.length + section.length > MAX_SECTION_BYTES) {
      messages.push(writer.finish())
      writer = new Writer()
    }
    writer.bytes(section.finish())
  }
  for (let epoch = 0; epoch < ledger.epochs.length; epoch++) {
    if (equal.has(epoch) || ledger.epochs[epoch] === undefined) continue
    for (const { start, count } of differing(ledger, epoch, parts.get(epoch))) add(epoch, start, count)
  }
  if (writer.length > 0) messages.push(writer.finish())
  return messages
}

/** Returns sections for the parts of an epoch whose digests differ. Adjacent parts are joined, because each section repeats the names. */
function differing(ledger: Ledger, epoch: number, theirs?: Uint32Array): { start: number; count: number }[] {
  const ours = ledger.epochs[epoch]!.parts
  const sections: { start: number; count: number }[] = []
  for (let part = 0; part < partsOf(ledger); part++) {
    const [a, b] = [2 * part, 2 * part + 1]
    const empty = ours[a] === 0 && ours[b] === 0
    if (empty || (theirs !== undefined && ours[a] === theirs[a] && ours[b] === theirs[b])) continue
    const end = Math.min(ledger.ranges, (part + 1) * ledger.partSize)
    for (let start = part * ledger.partSize; start < end;) {
      const last = sections.at(-1)
      const joins = last !== undefined && last.start + last.count === start && last.count < MAX_SECTION_RANGES
      const count = Math.min(end - start, MAX_SECTION_RANGES - (joins ? last.count : 0))
      if (joins) last.count += count
      else sections.push({ start, count })
      start += count
    }
  }
  return sections
}

function digestOf(ledger: Ledger, epoch: number): Digest {
  const record = ledger.epochs[epoch]
  return { epoch, below: false, ranges: record?.ranges ?? 0, hash: record?.digest ?? [0, 0] }
}

/** Combines the digests of all epochs before `epoch`. The hash depends on their order, so swapping two epochs changes it. */
function digestBelow(ledger: Ledger, epoch: number): Digest {
  const digest: Digest = { epoch, below: true, ranges: 0, hash: [0, 0] }
  for (let e = 0; e < epoch; e++) {
    const record = ledger.epochs[e]
    if (record === undefined) continue
    digest.ranges += record.ranges
    for (const i of [0, 1]) digest.hash[i] = (Math.imul(digest.hash[i], 31) + record.digest[i] + e) >>> 0
  }
  return digest
}
