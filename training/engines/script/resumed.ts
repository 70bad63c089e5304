// Tells each trainer of a resumed script what its checkpoint has recorded. A trainer that joins never reads that checkpoint itself.
import { existsSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion } from '../../../common/index.ts'
import type { Resumed } from '../pytorch/schema.ts'

const RESUMED_FILE = 'resumed-hyperparameters.json'
const VERSION = 1

/** Writes a file into the folder of a job's model, and returns its name. */
export async function writeResumed(folder: string, resumed: Resumed): Promise<string> {
  await writeFile(join(folder, RESUMED_FILE), JSON.stringify({ version: VERSION, resumed }), { flush: true })
  return RESUMED_FILE
}

export async function readResumed(folder: string): Promise<Resumed | undefined> {
  const path = join(folder, RESUMED_FILE)
  if (!existsSync(path)) return undefined
  const { version, resumed } = JSON.parse(await readFile(path, 'utf8'))
  checkFormatVersion(path, version, VERSION)
  return resumed
}
