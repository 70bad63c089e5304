// TensorFlow Datasets and the cache of Hugging Face's `datasets` keep each configuration and version of a dataset in a folder of its own,
// with a dataset_info.json that names it.
import { posix } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import type { FileEntry, Listing } from '../../storage/types.ts'
import { splitOf } from '../split-files.ts'
import { listNames, quote } from '../tables/common.ts'
import type { IndexContext } from '../types.ts'

const MAX_INFO_BYTES = 2 ** 24
const MAX_INFO_FILES = 64

/** @throws InvalidParametersError if a split of the folder would be joined from several versions or configurations of one dataset */
export async function checkOneVersion({ kind, files, displayName }: Listing, context: IndexContext): Promise<void> {
  const infos = files.filter(file => posix.basename(file.name) === 'dataset_info.json').slice(0, MAX_INFO_FILES)
  if (kind !== 'folder' || infos.length < 2) return
  const described = await Promise.all(infos.map(file => readInfo(file, context)))
  const named = described.filter(info => info !== undefined)
  for (const same of Map.groupBy(named, ({ dataset, folder }) => `${splitOf(folder)} ${dataset}`).values()) {
    if (new Set(same.map(info => info.variant)).size < 2 || context.useNewTableRule?.(3) === false) continue
    const folders = same.map(info => quote(info.folder))
    throw new InvalidParametersError(
      `'${displayName}' has versions or configurations of ${quote(same[0].dataset)} in ${listNames('folder', folders)}; name one with --data`
    )
  }
}

async function readInfo(file: FileEntry, { storage, signal }: IndexContext) {
  const bytes = await storage.read(file, 0, Math.min(file.size, MAX_INFO_BYTES), { signal })
  try {
    const info = JSON.parse(new TextDecoder().decode(bytes))
    const dataset: unknown = info.name ?? info.dataset_name ?? info.builder_name
    const variant = JSON.stringify([info.configName ?? info.config_name, info.version])
    return typeof dataset === 'string' ? { folder: posix.dirname(file.name), dataset, variant } : undefined
  } catch {
    // Another program may have written a file of this name.
    return undefined
  }
}
