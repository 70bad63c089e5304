import { openBuiltIn } from './built-in.ts'
import { openDescribedBuiltIn } from './described-built-in.ts'
import { openRecords } from './records/open-records.ts'
import type { RecordDataset } from './records/record-dataset.ts'
import type { Dataset, OpenOptions } from './types.ts'
import { BUILT_IN_NAMES, type UriParts } from './uri.ts'

/** Opens a dataset in this thread. */
export async function openParts(uri: UriParts, options: OpenOptions): Promise<Dataset | RecordDataset> {
  if (!BUILT_IN_NAMES.includes(uri.prefix ?? uri.location)) return await openRecords(uri, options)
  const { describedBy } = options
  return describedBy === undefined ? await openBuiltIn(uri, options) : await openDescribedBuiltIn(uri, describedBy, options)
}
