// The file of initial weights of a job, if it is in the safetensors format. Caffe's own format is handled with its nets.
import { basename, join } from 'node:path'
import type { NamedWeights } from '../../../models/index.ts'
import { checkSafetensors, readAnySafetensors } from '../checkpoint/safetensors.ts'
import { MAX_WEIGHTS_BYTES, readBytes } from './caffe-files.ts'
import { isSafetensors, weightsFileName } from './file-name.ts'
import type { ModelFile } from './source.ts'

/**
 * Reads the file that is stored with the job.
 *
 * @throws InvalidParametersError, MalformedError, TooLargeError naming the file
 */
export async function collectWeights(path: string | undefined, signal?: AbortSignal): Promise<ModelFile[]> {
  if (!isSafetensors(path)) return []
  const content = await readBytes(path, MAX_WEIGHTS_BYTES, signal)
  await checkSafetensors(path)
  return [{ name: weightsFileName(path), content }]
}

/** Reads the job's copy, in `folder`, of the file that the user gave as `path`. */
export async function openWeights(path: string | undefined, folder: string): Promise<NamedWeights | undefined> {
  return isSafetensors(path) ? { file: basename(path), tensors: await readAnySafetensors(join(folder, weightsFileName(path))) } : undefined
}
