import { realpath, writeFile } from 'node:fs/promises'
import { basename, dirname, extname, join, resolve } from 'node:path'
import { InvalidParametersError, TooLargeError } from '../common/index.ts'
import { isRemote } from '../datasets/locations.ts'
import { throwIfAborted } from '../datasets/pace.ts'
import { openTrainedModel, recoverDescription, stateDict, withPreprocessing, writeFileAt } from '../inference/export/index.ts'
import { packOnnx } from '../models/index.ts'
import { encodeSafetensors } from '../training/index.ts'
import { modelFileName } from '../training/spec/index.ts'
import { readConfig } from './run-folder.ts'
import { checkOptionNames } from './session.ts'

export interface ExportRunOptions {
  /** The path or URL of the file to write. An existing file is replaced. */
  out: string
  /** @default safetensors if `out` has that extension, and otherwise onnx */
  format?: 'onnx' | 'safetensors'
  /** Makes the ONNX model take raw pixels or the columns of a table. */
  withPreprocessing?: boolean
  /** Receives each warning. @default `process.emitWarning` */
  onWarning?(message: string): void
  signal?: AbortSignal
}

/**
 * Writes a trained model to one file, as `mesh export` does. The file appears only when it is complete.
 *
 * @param run - a run folder, or the `model.onnx` of one
 * @throws InvalidParametersError if the model cannot be exported in that form or the file cannot be written
 * @example
 * await exportRun('runs/pets', { out: 'pets.onnx', withPreprocessing: true })
 */
export async function exportRun(run: string, options: ExportRunOptions): Promise<{ out: string; format: 'onnx' | 'safetensors' }> {
  checkOptionNames('exportRun', options, ['out', 'format', 'withPreprocessing', 'onWarning', 'signal'])
  if (typeof options.out !== 'string') throw new InvalidParametersError('exportRun() needs the option out, the file to write')
  const { signal, onWarning = message => process.emitWarning(message, 'GradmeshWarning') } = options
  const out = isRemote(options.out) || options.out.startsWith('file:') ? options.out : resolve(options.out)
  const { format = extname(out) === '.safetensors' ? 'safetensors' : 'onnx' } = options
  if (format !== 'onnx' && format !== 'safetensors')
    throw new InvalidParametersError(`the format must be onnx or safetensors, not '${format}'`)
  if (format === 'safetensors' && options.withPreprocessing) {
    throw new InvalidParametersError('a safetensors file holds only weights; omit --with-preprocessing, or export to ONNX')
  }
  const model = await openTrainedModel(run, { signal })
  const { bytes, data, name: path, metadata } = model.onnx
  if (data !== undefined) throw new TooLargeError(`${path} is too large to be exported as one file; copy it together with its data file`)
  // A file that does not exist yet has no real path.
  if ((await realpath(out).catch(() => out)) === (await realpath(path))) {
    throw new InvalidParametersError(`${options.out} is the trained model itself; choose another --out`)
  }

  let parts = [bytes]
  if (format === 'safetensors')
    parts = encodeSafetensors(stateDict(bytes, await originalOf(path, metadata['job'], signal)), { format: 'pt' })
  if (options.withPreprocessing) {
    const description = await recoverDescription(model, { signal }, onWarning)
    if (description === undefined)
      throw new InvalidParametersError(`${path} does not describe its preprocessing; omit --with-preprocessing`)
    if (model.description === undefined)
      onWarning(`${path} has no description, so its preprocessing is derived from ${description.data} again`)
    parts = [withPreprocessing(bytes, description)]
  }
  throwIfAborted(signal, 'the export')
  await writeFileAt(out, file => writeFile(file, parts, { signal }), { signal })
  return { out, format }
}

/** Returns the ONNX file that a run has trained, or undefined if it trained another kind of model. */
async function originalOf(model: string, job: string | undefined, signal?: AbortSignal): Promise<Uint8Array | undefined> {
  if (job === undefined) return undefined
  if (basename(model) !== 'model.onnx') {
    throw new InvalidParametersError(`the names of the weights are taken from the run folder; give that folder instead of ${model}`)
  }
  const folder = dirname(model)
  const { spec } = readConfig(folder)
  return /\.onnx$/i.test(spec.model) ? await packOnnx(join(folder, 'model', modelFileName(spec.model)), { signal }) : undefined
}
