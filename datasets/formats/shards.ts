// Checks that files with names such as `train-00000-of-00002.parquet` form one complete set.
import { InvalidParametersError } from '../../common/index.ts'
import { printable } from '../options.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import type { IndexContext } from './types.ts'

/** Hugging Face may add a hash of the content after the number of shards. */
const SHARD_NAME = /^(.*?)(?<!\d)(\d{2,9})-of-(\d{2,9})(?:-[0-9a-f]{16,})?(?!\d)([^/]*)$/s

interface Shard {
  file: FileEntry
  prefix: string
  /** The shard's number and the number of shards, with their leading zeros. */
  number: string
  total: string
  suffix: string
}

/**
 * Checks the numbered shards among the files of a listing. A glob pattern may select some of them on purpose, which is reported.
 *
 * @throws InvalidParametersError if a folder lacks a shard, or if the files belong to two versions of the data
 */
export function checkShards(files: FileEntry[], listing: Listing, context: Pick<IndexContext, 'note' | 'useNewTableRule'>): void {
  const sets = Map.groupBy(files.flatMap(parseShard), ({ prefix, suffix }) => `${prefix}\0${suffix}`)
  for (const shards of sets.values()) {
    checkOneVersion(shards, listing)
    const { prefix, number, total, suffix } = shards[0]!
    const missing = Number(total) - shards.length
    if (missing <= 0) continue
    const present = new Set(shards.map(shard => Number(shard.number)))
    // Some programs count from 1.
    let first = present.has(Number(total)) ? 1 : 0
    while (present.has(first)) first++
    const name = printable(`${prefix}${String(first).padStart(number.length, '0')}-of-${total}${suffix}`)
    const problem = `'${listing.displayName}' lacks ${missing} of ${Number(total)} shards${missing === 1 ? ':' : ', such as'} ${name}`
    if (listing.kind === 'glob' || context.useNewTableRule?.() === false) context.note(problem)
    else throw new InvalidParametersError(`${problem}; complete the copy, or use only the present shards with '${everyFile(listing)}'`)
  }
}

function parseShard(file: FileEntry): Shard[] {
  const [, prefix = '', number = '', total = '', suffix = ''] = SHARD_NAME.exec(file.name) ?? []
  // Writers pad both numbers with zeros, unlike a name such as `top-10-of-50.csv`.
  return total.startsWith('0') && Number(number) <= Number(total) ? [{ file, prefix, number, total, suffix }] : []
}

function checkOneVersion(shards: Shard[], listing: Listing): void {
  const first = shards[0]!
  const other = shards.find(({ total }) => Number(total) !== Number(first.total))
  const twins = [...Map.groupBy(shards, ({ number }) => Number(number)).values()].find(same => same.length > 1)
  const pair = other === undefined ? twins : [first, other]
  if (pair === undefined) return
  const [one, another] = pair.map(({ file }) => printable(file.name))
  throw new InvalidParametersError(
    `'${listing.displayName}' has shards of two versions of the data, such as ${one} and ${another}; remove those of the older version`
  )
}

function everyFile({ displayName }: Listing): string {
  return `${displayName.replace(/\/$/, '')}/*`
}
