// Finds test records that have copies or relatives in the training split, because a model can score on them by memorizing.
import { MalformedError } from '../../common/index.ts'
import { isMissing } from '../encodings/cleaning.ts'
import { counted, quote } from '../formats/tables/common.ts'
import type { Columns, IndexContext } from '../formats/types.ts'
import { firstWhere } from '../selection.ts'
import { isRemote } from '../storage/index.ts'
import type { Preprocessing } from '../types.ts'
import { fieldsOf, mapClasses } from './batch-encoder.ts'
import { hashRecords } from './record-hash.ts'
import { bytesOf } from './record-source.ts'
import type { Chunk, SelectedRecords } from './selected-records.ts'

/** A split on this machine is compared completely up to this size. Of a larger one, a sample is compared. */
const SCANNED_BYTES = 512 * 2 ** 20
const SCANNED_REMOTE_BYTES = 128 * 2 ** 20
const SCANNED_REMOTE_FILES = 1000
/** Only the hashes of test records are kept, at 9 bytes each. */
const MAX_TEST_RECORDS = 2 ** 22
const SAMPLED_RECORDS = 100_000
/** The name of a column that identifies something, such as `patient_id` or `userId`. */
const IDENTIFIER = /(^|[_ .-])(id|ID|Id)$|[a-z]I[dD]$/
/** A column with fewer values than this is more likely a category than a group. */
const MIN_GROUPS = 20

/**
 * Reports how many test records have the same inputs and labels as a training record.
 *
 * @param classMap - the dataset's class for each class index of the test split
 */
export async function noteDuplicates(
  preprocessing: Preprocessing,
  [train, test]: SelectedRecords[],
  classMap: number[] | undefined,
  { note }: IndexContext
): Promise<void> {
  if (test.count === 0) return
  const [scansTrain, scansTest] = [isScanned(train), isScanned(test) && test.count <= MAX_TEST_RECORDS]
  // A sample of single records, such as image files, is too small to contain both of two equal ones.
  if (!scansTrain && train.source.blockStarts === undefined) return
  const fields = fieldsOf(preprocessing)
  const hashesOf = (columns: Columns, count: number) =>
    hashRecords(
      fields.map(field => columns[field]!),
      count
    )
  const read = async function* (records: SelectedRecords, isWhole: boolean): AsyncGenerator<Chunk> {
    if (isWhole) yield* records.scan(fields)
    else yield await records.sample(fields, SAMPLED_RECORDS)
  }
  try {
    const room = new Float64Array(Math.min(test.count, MAX_TEST_RECORDS))
    let compared = 0
    for await (const { ids, columns } of read(test, scansTest)) {
      room.set(hashesOf(mapClasses(columns, preprocessing, classMap), ids.length), compared)
      compared += ids.length
    }
    const hashes = room.subarray(0, compared).sort()
    const isFound = new Uint8Array(compared)
    let equal = 0
    for await (const { ids, columns } of read(train, scansTrain)) {
      for (const hash of hashesOf(columns, ids.length)) {
        for (let i = firstWhere(compared, k => hashes[k]! >= hash); hashes[i] === hash && !isFound[i]; i++) {
          isFound[i] = 1
          equal++
        }
      }
    }
    if (equal === 0) return
    const scope = `${scansTrain ? '' : 'at least '}${equal} of ${counted(compared, scansTest ? 'test sample' : 'compared test sample')}`
    note(
      `${scope} ${equal === 1 ? 'equals' : 'equal'} a training sample, so the test score may be too high; ` +
        'remove the copies, or keep related rows together with --split-by COLUMN'
    )
  } catch (error) {
    // In large data, a damaged record is reported when training reaches it, where --skip-bad applies.
    if (!(error instanceof MalformedError)) throw error
    note(`the test samples were not compared with the training samples: ${error.message}`)
  }
}

/** Reports the columns of identifiers whose values most test records share with training records. */
export async function noteSharedGroups([train, test]: SelectedRecords[], names: string[], { note }: IndexContext): Promise<void> {
  const identifiers = names.filter(name => IDENTIFIER.test(name))
  if (identifiers.length === 0 || test.count === 0) return
  const [trained, tested] = [await train.sample(identifiers, SAMPLED_RECORDS), await test.sample(identifiers, SAMPLED_RECORDS)]
  for (const name of identifiers) {
    const known = new Set(Array.from(trained.columns[name]!).filter(value => !isMissing(value)))
    const shared = Array.from(tested.columns[name]!).filter(value => known.has(value)).length
    if (known.size < MIN_GROUPS || 2 * shared <= tested.ids.length) continue
    note(
      `most test samples have the same ${quote(name)} as a training sample, and the model can read it; ` +
        `to measure the model on new ones, pass --split-by ${quote(name)}`
    )
  }
}

/** Returns whether a split is small enough to be compared completely. */
export function isScanned({ source: { index } }: SelectedRecords): boolean {
  if (!isRemote(index.files[0]!.url)) return bytesOf(index) <= SCANNED_BYTES
  return bytesOf(index) <= SCANNED_REMOTE_BYTES && index.files.length <= SCANNED_REMOTE_FILES
}
