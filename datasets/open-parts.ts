import { openBasic } from './basic-kinds.ts'
import { openDescribedBuiltIn } from './described-built-in.ts'
import { openRecords } from './records/open-records.ts'
import type { RecordDataset } from './records/record-dataset.ts'
import type { Dataset, OpenOptions } from './types.ts'
import { BUILT_IN_NAMES, type UriParts } from './uri.ts'

/** Opens a dataset in this thread, with the reader that suits its URI. */
export async function openParts(uri: UriParts, options: OpenOptions): Promise<Dataset | RecordDataset> {
  const { describedBy } = options
  if (describedBy === undefined) return (await openBasic(uri, options)) ?? (await openRecords(uri, options))
  // The readers that decode in advance derive their scaling from the data, so files for a trained model are always read on demand.
  const builtIn = BUILT_IN_NAMES.includes(uri.prefix ?? uri.location)
  return builtIn ? await openDescribedBuiltIn(uri, describedBy, options) : await openRecords(uri, options)
}
