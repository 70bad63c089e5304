import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { DESCRIPTION_FILE, DESCRIPTION_KEY, parseDescription } from '../datasets/description.ts'

/**
 * Returns the description file of a model that was just downloaded into a run folder, and the fields that `config.json` repeats. It
 * returns undefined if the model has no description.
 *
 * @param files - the names of the job's files
 */
export async function describeDownload(
  folder: string,
  files: string[]
): Promise<{ path: string; text: string; config: object } | undefined> {
  const path = join(folder, DESCRIPTION_FILE)
  let json: string | undefined
  if (files.includes(DESCRIPTION_FILE)) json = await readFile(path, 'utf8')
  else if (files.includes('model.onnx')) {
    const bytes = await readFile(join(folder, 'model.onnx'))
    const { OnnxModel } = await import('../inference/onnx-model.ts')
    if (bytes.includes(DESCRIPTION_KEY)) json = new OnnxModel(bytes).metadata[DESCRIPTION_KEY]
  }
  if (json === undefined) return undefined
  const description = parseDescription(json, `the description of the model in ${folder}`)
  // A tokenizer can have megabytes.
  const preprocessing = JSON.parse(
    JSON.stringify(description.preprocessing.inputs, (key, value) => (key === 'tokenizer' ? undefined : value))
  )
  return { path, text: `${JSON.stringify(description, null, 2)}\n`, config: { preprocessing, classNames: description.classNames } }
}
