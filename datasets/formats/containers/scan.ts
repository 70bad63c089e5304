// Containers have no index, so each file is scanned once for the positions of its samples, their fields and their labels.
import pLimit from 'p-limit'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { badRecordsError } from '../../bad-records.ts'
import { createPace } from '../../pace.ts'
import type { FileEntry } from '../../storage/types.ts'
import type { Field, IndexContext, Value } from '../types.ts'
import { Cursor, gunzipFile, hasGzipMagic } from './cursor.ts'
import { addField, fieldOf, sizeOf } from './schema.ts'
import type { Container, Observer, Sample } from './types.ts'

const PARALLEL_FILES = 16
/** A gzipped file is in memory as a whole while it is scanned. */
const PARALLEL_GZIP_FILES = 2
const MAX_FIELDS = 4096
/** The fields that are likely to be the label. Their values are kept in the index, so finding the classes reads no file again. */
const LABEL_NAME = /^(image\/class\/label|labels?|target|class|cls|y)$/i

/** What the scan of one file found. The arrays have one entry for each sample. */
export interface Shard<Header> {
  file: FileEntry
  gzip: boolean
  header: Header
  /** The range of the sample's unit, and the sample's position in it. */
  offsets: number[]
  lengths: number[]
  slots: number[]
  /** The values of the likely labels, with holes where they are missing. */
  labels: Map<string, Value[]>
  /** The memory of all decoded samples. */
  bytes: number
  fields: Map<string, Field>
  facts: Map<string, Partial<Field>>
}

interface Scan<Header> {
  shard?: Shard<Header>
  problems: string[]
}

/**
 * Scans the files of each split, several at a time. Damage is reported as bad, and the samples before it are kept.
 *
 * @throws MalformedError if damage leaves the first split without samples
 */
export async function scanShards<Header>(
  container: Container<Header>,
  splits: FileEntry[][],
  context: IndexContext
): Promise<Shard<Header>[][]> {
  const { storage, signal, options, onProgress } = context
  const [limit, gzipLimit] = [pLimit(PARALLEL_FILES), pLimit(PARALLEL_GZIP_FILES)]
  const named = options.all('label').flatMap(list => [list, ...list.split(',')])
  const isLabel = (name: string) => named.includes(name) || LABEL_NAME.test(name)
  const counts = new Map<string, number>()
  const count = (what: string) => void counts.set(what, (counts.get(what) ?? 0) + 1)
  const total = splits.flat().reduce((sum, file) => sum + file.size, 0)
  let done = 0
  let failed = false

  const scan = async (file: FileEntry, cursor: Cursor, gzip: boolean): Promise<Scan<Header>> => {
    const pace = createPace(`reading ${file.displayName}`, signal)
    const result: Scan<Header> = { problems: [] }
    let [reached, reported] = [0, 0]
    const report = (bytes: number) => {
      done += bytes - reported
      reported = bytes
      onProgress?.(done, total)
    }
    try {
      const shard = emptyShard(file, gzip, await container.readHeader(cursor))
      const observer: Observer = { count, describe: (name, facts) => void shard.facts.set(name, facts) }
      result.shard = shard
      reached = cursor.position
      for await (const { offset, length, samples } of container.units(cursor, shard.header, observer)) {
        const before = shard.bytes
        for (const [slot, sample] of samples.entries()) {
          if (typeof sample === 'string') result.problems.push(`${describePosition(file, offset, slot)}: ${sample}`)
          else addSample(shard, sample, [offset, length, slot], isLabel, observer)
        }
        shard.bytes = Math.max(shard.bytes, before + length)
        reached = offset + length
        if (!pace.due()) continue
        if (failed) break
        report(Math.floor((file.size * reached) / cursor.end))
        await pace.rest()
      }
    } catch (error) {
      if (error instanceof InvalidParametersError)
        throw new InvalidParametersError(`${file.displayName}: ${error.message}`, { cause: error })
      if (!(error instanceof MalformedError)) throw error
      const lost = reached < cursor.end ? `, so its last ${cursor.end - reached} bytes cannot be read` : ''
      result.problems.push(`${describePosition(file, reached, 0)}: ${error.message}${lost}`)
    }
    report(file.size)
    return result
  }

  const open = async (file: FileEntry): Promise<Scan<Header>> => {
    try {
      const cursor = Cursor.ofFile(storage, file, signal)
      const gzip = hasGzipMagic(await cursor.take(Math.min(3, file.size)))
      cursor.position = 0
      if (!gzip) return await scan(file, cursor, false)
      return await gzipLimit(async () => await scan(file, Cursor.ofBytes(await gunzipFile(storage, file, signal)), true))
    } catch (error) {
      if (error instanceof MalformedError) return { problems: [error.message] }
      failed = true
      for (const queue of [limit, gzipLimit]) queue.clearQueue()
      throw error
    }
  }

  const scans = await Promise.all(splits.map(files => limit.map(files, open)))
  const shards = scans.map(split => split.flatMap(({ shard }) => shard ?? []))
  const problems = scans.flat().flatMap(({ problems }) => problems)
  if (problems.length > 0 && shards[0]!.every(shard => shard.offsets.length === 0)) throw badRecordsError(problems, false)
  for (const problem of problems) context.bad(problem)
  for (const what of [...counts.keys()].sort()) context.note(`${what}: ${counts.get(what)}`)
  return shards
}

/** Names a sample in a message. In a gzipped file, the position counts decompressed bytes. */
export function describePosition(file: FileEntry, offset: number, slot: number): string {
  return `${file.displayName}, ${slot > 0 ? `record ${slot + 1} of the block at ` : ''}byte ${offset}`
}

function emptyShard<Header>(file: FileEntry, gzip: boolean, header: Header): Shard<Header> {
  return { file, gzip, header, offsets: [], lengths: [], slots: [], labels: new Map(), bytes: 0, fields: new Map(), facts: new Map() }
}

function addSample(
  shard: Shard<unknown>,
  sample: Sample,
  [offset, length, slot]: [number, number, number],
  isLabel: (name: string) => boolean,
  observer: Observer
): void {
  const row = shard.offsets.push(offset) - 1
  shard.lengths.push(length)
  shard.slots.push(slot)
  for (const [name, value] of sample) {
    if (value === null) continue
    if (shard.fields.size >= MAX_FIELDS && !shard.fields.has(name)) {
      observer.count(`values that were skipped because a file has more than ${MAX_FIELDS} columns`)
      continue
    }
    addField(shard.fields, fieldOf(name, value))
    shard.bytes += sizeOf(value)
    if (typeof value === 'object' || !isLabel(name)) continue
    if (!shard.labels.has(name)) shard.labels.set(name, [])
    shard.labels.get(name)![row] = value
  }
}
