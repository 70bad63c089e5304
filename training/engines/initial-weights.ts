import { randomUUID } from 'node:crypto'
import { readSync } from 'node:fs'
import { mkdir, open, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { invariant } from '../../common/index.ts'
import { initialise, type ParameterLayout } from '../../models/index.ts'
import { bytesOf } from './arenas.ts'

/** Loaded weights stay in memory if they have fewer floats than this. */
const MIN_PARKED_FLOATS = 2 ** 23
/** A single call cannot read 2 GiB. */
const READ_CHUNK_BYTES = 2 ** 30

/** The initial values of a model's parameters. */
export interface InitialWeights {
  /** Writes them into an array with the model's layout. */
  initialize(seed: number | string, into: Float32Array): void
  close(): Promise<void>
}

/**
 * Moves the loaded weights of a large model from memory to a file without a name. A trainer needs them only when its job starts or starts
 * over, and would otherwise hold them next to the parameter arena for the whole run. The fillers of `layout` lose their values.
 *
 * @param folder - a folder on a disk; the temporary folder is in memory on many systems
 */
export async function parkInitialWeights(layout: ParameterLayout, folder: string): Promise<InitialWeights> {
  const loaded = layout.parameters.filter(({ filler, size }) => filler.type === 'given' && filler.values.length === size)
  if (loaded.reduce((sum, { size }) => sum + size, 0) < MIN_PARKED_FLOATS) {
    return { initialize: (seed, into) => initialise(layout, seed, into), close: async () => {} }
  }
  await mkdir(folder, { recursive: true })
  const path = join(folder, `.initial-weights-${randomUUID()}`)
  const file = await open(path, 'wx+', 0o600)
  try {
    await rm(path)
    for (const { filler } of loaded) if (filler.type === 'given') await file.writeFile(bytesOf(filler.values))
  } catch (error) {
    await file.close()
    throw error
  }
  // The model's graphs share these filler objects, so this drops every reference to the values.
  for (const { filler } of loaded) Object.assign(filler, { values: new Float32Array(0) })
  collectGarbage()
  const parked = new Set(loaded)
  const generated = { ...layout, parameters: layout.parameters.filter(parameter => !parked.has(parameter)) }
  return {
    initialize(seed, into) {
      initialise(generated, seed, into)
      let position = 0
      for (const { offset, size } of loaded) {
        const bytes = bytesOf(into.subarray(offset, offset + size))
        for (let at = 0; at < bytes.length;) {
          const read = readSync(file.fd, bytes, at, Math.min(bytes.length - at, READ_CHUNK_BYTES), position + at)
          invariant(read > 0, 'the file holds all parked weights')
          at += read
        }
        position += bytes.length
      }
    },
    close: () => file.close()
  }
}

/** Frees the buffers that a model was loaded through. V8 does not see the arenas that are allocated next, so it would keep them for long. */
function collectGarbage(): void {
  setFlagsFromString('--expose-gc')
  const collect: () => void = runInNewContext('gc')
  // A collection frees buffers in the background, and the next one waits for that.
  collect()
  collect()
}
