/** How a job refers to a PyTorch module and to the dataset in its file. Commands import this, so it loads nothing heavy. */
import { modelFileName } from '../../model/file-name.ts'

export const PYTORCH_ENGINE = 'pytorch'

/** The data URI of a job that trains on the `Dataset` of its model's file. */
export const OWN_DATA = 'python:train_dataset'

/** Splits `net.py:build` into the file and the function, which defaults to `build`. It returns undefined for any other kind of model. */
export function parseModuleName(model: string): { file: string; builder: string } | undefined {
  const [, file, builder = 'build'] = /^(.+\.py)(?::([^:/]*))?$/s.exec(model) ?? []
  return file === undefined ? undefined : { file, builder }
}

export function isOwnData(uri: string): boolean {
  return uri.startsWith('python:')
}

/**
 * Returns the name under which a job stores its packed code, such as `net.py.json`. It never ends in `.py`, because a resumed run passes
 * that file as its model, and it would be taken for source code.
 */
export function codeFileName(model: string): string {
  return modelFileName(model.endsWith('.json') ? model : `${model}.json`)
}

/** The name under which a job stores its initial weights. */
export const WEIGHTS_FILE = 'weights.safetensors'

/** The name of the trained model. */
export const RESULT_FILE = 'model.safetensors'
