import { describedOptions } from '../described-uri.ts'
import { UriOptions } from '../options.ts'
import { createStorage } from '../storage/index.ts'
import type { OpenOptions } from '../types.ts'
import { joinUri, type UriParts } from '../uri.ts'
import { listSources } from './find-splits.ts'
import { planDataset } from './plan.ts'
import { cachedPlan } from './plan-cache.ts'
import { RecordDataset } from './record-dataset.ts'

/** Opens a dataset whose files are read on demand. */
export async function openRecords(uri: UriParts, options: OpenOptions): Promise<RecordDataset> {
  const { cache, manifest, model, signal, describedBy, labels, labelsOptional, pretrainedInputs, keep, isStoredUri } = options
  const text = joinUri(uri)
  const given = describedBy === undefined ? new UriOptions(uri.options, text) : describedOptions(uri, describedBy)
  const storage = createStorage(options)
  try {
    const sources = await listSources(uri, given, storage, signal)
    const derive = () => planDataset(uri, sources, storage, given, options)
    const tokenizer = describedBy ? undefined : uri.options.find(([name]) => name === 'tokenizer')?.[1]
    const request: unknown[] = [text, model, tokenizer && (await storage.stat(tokenizer, { signal })), describedBy, labels, labelsOptional]
    request.push(pretrainedInputs, keep, isStoredUri)
    // The manifest of shared data must list every file that planning reads, so the plan cannot come from the cache.
    const plan = await (cache === undefined || manifest !== undefined ? derive() : cachedPlan(cache, request, sources, derive))
    const dataset = await RecordDataset.open(plan, storage)
    await storage.writeManifest?.([...plan.train.index.files, ...plan.test.index.files])
    return dataset
  } catch (error) {
    await storage.close()
    throw error
  }
}
