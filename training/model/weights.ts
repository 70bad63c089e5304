// The file of initial weights of a job, if it is in the safetensors format. Caffe's own format is handled with its nets.
import { basename, join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import type { NamedWeights } from '../../models/index.ts'
import { checkSafetensors, readAnySafetensors } from '../checkpoint/safetensors.ts'
import { isSafetensors, weightsFileName } from '../names/model-file.ts'
import { MAX_WEIGHTS_BYTES, readBytes } from './caffe-files.ts'
import type { CollectOptions, ModelFile } from './source.ts'

/**
 * Reads the file that is stored with the job.
 *
 * @throws InvalidParametersError, MalformedError, TooLargeError naming the file
 */
export async function collectWeights(path: string | undefined, { checkOnly, signal }: CollectOptions): Promise<ModelFile[]> {
  if (!isSafetensors(path)) return []
  await reportingErrors(path, checkSafetensors)
  return checkOnly ? [] : [{ name: weightsFileName(path), content: await readBytes(path, MAX_WEIGHTS_BYTES, signal) }]
}

/** Reads the job's copy, in `folder`, of the file that the user gave as `path`. */
export async function openWeights(path: string | undefined, folder: string): Promise<NamedWeights | undefined> {
  return isSafetensors(path) ? await readNamedWeights(join(folder, weightsFileName(path)), basename(path)) : undefined
}

/** @param file - the name of the file in messages */
export async function readNamedWeights(path: string, file = basename(path)): Promise<NamedWeights> {
  return { file, tensors: await reportingErrors(path, readAnySafetensors) }
}

async function reportingErrors<T>(path: string, read: (path: string) => Promise<T>): Promise<T> {
  try {
    return await read(path)
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    throw typeof code === 'string' ? new InvalidParametersError(`${path} cannot be read (${code})`, { cause: error }) : error
  }
}
