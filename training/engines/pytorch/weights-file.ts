/** Stores the initial weights of a PyTorch job as one safetensors file, without reading them into memory. */
import { constants, createReadStream, existsSync } from 'node:fs'
import { copyFile, readFile, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { createAtomically, writeAtomically } from '../../../system/disk/index.ts'
import { encodeHeader, listSafetensors } from '../../checkpoint/safetensors.ts'
import { RESULT_FILE } from '../../names/pytorch.ts'
import { unreadable } from './source.ts'

const INDEX_FILE = `${RESULT_FILE}.index.json`
const CHUNK_BYTES = 2 ** 23

const indexSchema = z.object({
  weight_map: z.record(
    z.string(),
    z.string().refine(name => name === basename(name))
  )
})

/**
 * @param source - a safetensors file, the index of several such files, or a folder with either as `save_pretrained` writes it
 * @throws InvalidParametersError or MalformedError that names the file
 */
export async function storeWeights(source: string, target: string): Promise<void> {
  // A model that was measured first has its weights already.
  if (existsSync(target)) return
  const files = await weightFiles(source)
  const listed = await Promise.all(files.map(file => listSafetensors(file).catch(error => rethrow(file, error))))
  // File systems such as XFS and Btrfs share the blocks of a clone. A hard link would change along with the user's file.
  if (files.length === 1) return await createAtomically(target, temporary => copyFile(files[0]!, temporary, constants.COPYFILE_FICLONE))
  const tensors = listed.flatMap((entries, i) => Array.from(entries, ([name, entry]) => ({ ...entry, name, file: files[i]! })))
  const repeated = [...Map.groupBy(tensors, tensor => tensor.name).values()].find(copies => copies.length > 1)
  if (repeated !== undefined) {
    throw new MalformedError(`${repeated.map(({ file }) => file).join(' and ')} both have '${repeated[0]!.name}'; save the model again`)
  }
  async function* content(): AsyncGenerator<Uint8Array> {
    yield* encodeHeader(tensors.map(tensor => ({ ...tensor, bytes: tensor.end - tensor.start })))
    for (const { file, start, end } of tensors) {
      if (end > start) yield* createReadStream(file, { start, end: end - 1, highWaterMark: CHUNK_BYTES })
    }
  }
  await writeAtomically(target, content())
}

async function weightFiles(source: string): Promise<string[]> {
  if ((await stat(source).catch(error => unreadable(source, error))).isDirectory()) {
    for (const name of [RESULT_FILE, INDEX_FILE]) {
      if (await stat(join(source, name)).catch(() => undefined)) return await weightFiles(join(source, name))
    }
    throw new InvalidParametersError(`${source} has neither ${RESULT_FILE} nor ${INDEX_FILE}; give --weights a safetensors file`)
  }
  if (!source.endsWith('.index.json')) return [source]
  const text = await readFile(source, 'utf8').catch(error => unreadable(source, error))
  try {
    const names = new Set(Object.values(indexSchema.parse(JSON.parse(text)).weight_map))
    return Array.from(names, name => join(dirname(source), name))
  } catch (cause) {
    throw new MalformedError(`${source} does not list the files of its folder under weight_map; save the model again`, { cause })
  }
}

function rethrow(path: string, error: NodeJS.ErrnoException): never {
  if (error instanceof MalformedError) throw error
  unreadable(path, error)
}
