// Finds test windows that have copies in the training split, because a model can score on them by memorizing.
import { mapClasses } from '../records/batch-encoder.ts'
import { hashRecords } from '../records/record-hash.ts'
import type { SelectedRecords } from '../records/selected-records.ts'
import { firstWhere, type Selection } from '../selection.ts'
import type { Preprocessing } from '../types.ts'
import type { RowLinks } from './axis.ts'

/** The odd bases of two polynomial hashes of 32 bits. */
const BASES = [0x9e3779b1, 0x85ebca6b]

/** The rows of a split, and the windows that they give. */
export interface WindowedRows {
  records: SelectedRecords
  links: RowLinks
  windows: Selection
  classMap?: number[] | undefined
}

/** Counts the test windows whose rows, including those of the horizon, have the same values as those of a training window. */
export async function countCopiedWindows(fields: string[], preprocessing: Preprocessing, splits: WindowedRows[]): Promise<number> {
  const trained = (await hashWindows(fields, preprocessing, splits[0])).sort()
  const tested = await hashWindows(fields, preprocessing, splits[1])
  return tested.filter(hash => trained[firstWhere(trained.length, i => trained[i] >= hash)] === hash).length
}

async function hashWindows(fields: string[], preprocessing: Preprocessing, split: WindowedRows): Promise<Float64Array> {
  const { previous, next } = split.links
  const { length, horizon = 0 } = preprocessing.windows!
  const rowHashes = new Float64Array(next.length)
  for await (const { ids, columns } of split.records.scan(fields)) {
    const mapped = mapClasses(columns, preprocessing, split.classMap)
    const values = fields.map(field => mapped[field])
    for (const [i, hash] of hashRecords(values, ids.length).entries()) rowHashes[ids[i]] = hash
  }
  const size = length + horizon
  const byEnd = new Float64Array(next.length)
  for (const [lane, base] of BASES.entries()) {
    const wordOf = (id: number) => (rowHashes[id] / 2 ** (21 * lane)) | 0
    let power = 1
    for (let i = 0; i < size; i++) power = Math.imul(power, base)
    for (let first = 0; first < next.length; first++) {
      if (previous[first] >= 0) continue
      const run: number[] = []
      for (let id = first, hash = 0; id >= 0; id = next[id]) {
        run.push(id)
        const leaving = run.length > size ? wordOf(run[run.length - size - 1]) : 0
        hash = (Math.imul(hash, base) + wordOf(id) - Math.imul(leaving, power)) | 0
        if (run.length >= size) byEnd[run[run.length - 1 - horizon]] += lane === 0 ? hash >>> 0 : (hash >>> 11) * 2 ** 32
      }
    }
  }
  return Float64Array.from(split.windows.ids, id => byEnd[id])
}
