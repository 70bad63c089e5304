import { stat } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { caffeData, readMean } from '../../models/index.ts'
import { modelFileName } from '../names/model-file.ts'
import { type CaffeFiles, find, isRunCopy, readBytes } from './caffe-files.ts'
import { inputsOf } from './inputs.ts'
import type { ModelData, ModelFile } from './source.ts'

/** The size limit for a mean file. */
const MAX_MEAN_BYTES = 256 * 1024 * 1024

/** Returns the mean files that a net's data layers refer to, for training and testing. */
export function meanFiles({ solver, net, testNet }: CaffeFiles): string[] {
  const named = [caffeData(net, 'TRAIN', solver?.trainState).meanFile, caffeData(testNet ?? net, 'TEST', solver?.testState).meanFile]
  return [...new Set(named)].filter(file => file !== undefined)
}

/** Returns the name of a mean file in a job. It includes an index, because the training and test files may have the same base name. */
function storedName(file: string, i: number): string {
  return `mean${i}-${modelFileName(file)}`
}

/**
 * Reads the mean files for inclusion in a job. They are searched for like nets, and missing ones are skipped.
 *
 * @param path - the net or solver that refers to them
 * @throws MalformedError, InvalidParametersError, TooLargeError naming the file
 */
export async function collectMeans(files: CaffeFiles, path: string, signal?: AbortSignal): Promise<ModelFile[]> {
  const found: ModelFile[] = []
  const copied = await isRunCopy(path)
  for (const [i, file] of meanFiles(files).entries()) {
    const at = await find(copied ? join(dirname(resolve(path)), storedName(file, i)) : file, path)
    if (at === undefined) continue
    const content = await readBytes(at, MAX_MEAN_BYTES, signal)
    readMean(content, at)
    found.push({ name: storedName(file, i), content })
  }
  return found
}

/** Reads the mean files stored next to a job's net at `path`, keyed by the paths that the net uses for them. */
export async function storedMeans(files: CaffeFiles, path: string, signal?: AbortSignal): Promise<Map<string, Float32Array>> {
  const means = new Map<string, Float32Array>()
  for (const [i, file] of meanFiles(files).entries()) {
    const at = join(dirname(path), storedName(file, i))
    if ((await stat(at).catch(() => undefined)) !== undefined) means.set(file, readMean(await readBytes(at, MAX_MEAN_BYTES, signal), file))
  }
  return means
}

/** The number of samples read at a time to compute a mean. */
const MEAN_BATCH_SIZE = 64

/** Computes the per-element mean of the training samples in unscaled byte values. It returns zeros if only the data's shape is known. */
export async function meanOf(data: ModelData, signal?: AbortSignal): Promise<Float32Array> {
  const { shape, train, scaling } = data
  const size = shape.reduce((a, b) => a * b, 1)
  const sums = new Float64Array(size)
  if (train === undefined) return new Float32Array(size)
  for (let start = 0; start < train.count; start += MEAN_BATCH_SIZE) {
    signal?.throwIfAborted()
    const ids = Array.from({ length: Math.min(MEAN_BATCH_SIZE, train.count - start) }, (_, i) => start + i)
    const { data: values } = (await train.load(ids, { signal })).inputs[inputsOf(data)[0]!.name]!
    for (let i = 0; i < ids.length; i++) for (let k = 0; k < size; k++) sums[k]! += values[i * size + k]!
    // Yield to the event loop, because this thread also serves network requests.
    await new Promise(resolve => setImmediate(resolve))
  }
  const plane = size / shape[0]!
  const { mean, scale } = scaling ?? { mean: [0], scale: 1 }
  return Float32Array.from(sums, (sum, k) => sum / train.count / scale + (mean[Math.floor(k / plane)] ?? 0))
}
