import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { exportModel, inlineExternalData } from '../../models/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'

/** ONNX runtimes cannot open a file of 2 GiB or more. This limit on the weights leaves space for the graph. */
const MAX_INLINE_BYTES = 2 ** 31 - 2 ** 27

/**
 * Writes a standard `model.onnx`. The weights of a large model are stored next to it as external data, in `model.onnx.data`.
 *
 * @param model - the arguments of {@link exportModel}
 * @param maxInlineBytes - the total size of the weights above which they are stored as external data
 * @returns the names of the files written
 */
export async function writeModel(
  folder: string,
  [graph, layout, parameters, metadata, states]: Parameters<typeof exportModel>,
  maxInlineBytes = MAX_INLINE_BYTES
): Promise<string[]> {
  // Encoding every model with external data leaves the weights in `parameters`, from where they are written without a copy.
  const external = { location: 'model.onnx.data', above: -1, parts: [] as Uint8Array[] }
  const bytes = exportModel(graph, layout, parameters, metadata, states, external)
  await mkdir(folder, { recursive: true })
  const isLarge = external.parts.reduce((sum, part) => sum + part.length, 0) > maxInlineBytes
  if (isLarge) await writeAtomically(join(folder, external.location), external.parts)
  await writeAtomically(join(folder, 'model.onnx'), isLarge ? [bytes] : inlineExternalData(bytes, external.parts))
  return isLarge ? [external.location, 'model.onnx'] : ['model.onnx']
}
