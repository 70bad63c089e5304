import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { exportModel } from '../../../models/index.ts'
import { writeAtomically } from './write-file.ts'

/** Of values, bytes: no runtime opens a file of 2 GiB, and the graph needs room, too. */
const MOST = 2 ** 31 - 2 ** 27

/**
 * Writes `model.onnx`, which any runtime opens; the values of a large model lie beside it, in `model.onnx.data`.
 *
 * @param model - what {@link exportModel} takes
 * @param most - bytes of values that one file may hold
 * @returns the names of the files
 */
export async function writeModel(
  folder: string,
  [graph, layout, parameters, metadata, states]: Parameters<typeof exportModel>,
  most = MOST
): Promise<string[]> {
  const aside = { location: 'model.onnx.data', above: most, parts: [] as Uint8Array[] }
  const bytes = exportModel(graph, layout, parameters, metadata, states, aside)
  await mkdir(folder, { recursive: true })
  const files = [
    ...(aside.parts.length > 0 ? [{ name: aside.location, content: aside.parts }] : []),
    { name: 'model.onnx', content: bytes }
  ]
  for (const { name, content } of files) await writeAtomically(join(folder, name), content)
  return files.map(({ name }) => name)
}
