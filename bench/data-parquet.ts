// Measures how many Parquet rows gradmesh and pyarrow read per CPU second, from the same files. It is part of `npm run bench -- data`.
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parquetFormat } from '../datasets/formats/parquet.ts'
import { UriOptions } from '../datasets/options.ts'
import { createStorage } from '../datasets/storage/index.ts'
import { runPython } from '../test/interop/support/programs.ts'

/** Rows per CPU second, which includes reading the file and collecting garbage. */
export interface ParquetRates {
  name: string
  gradmesh: number
  pyarrow: number
}

/**
 * @param python - a Python that has pyarrow and NumPy
 * @param seconds - the CPU time that each reader gets for each of the three files
 */
export async function measureParquet(python: string, seconds = 1.5): Promise<ParquetRates[]> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-bench-'))
  try {
    const output = await runPython(python, new URL('data-parquet.py', import.meta.url), [folder, String(seconds)])
    const results: ParquetRates[] = []
    for (const { name, path, pyarrow } of JSON.parse(output)) results.push({ name, gradmesh: await measureFile(path, seconds), pyarrow })
    return results
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
}

async function measureFile(path: string, seconds: number): Promise<number> {
  const storage = createStorage()
  const { train } = await parquetFormat.index(await storage.list(path), { storage, options: new UriOptions(), note() {}, bad() {} })
  const names = train.fields.map(field => field.name)
  // Each pass opens the file again, as pyarrow's does.
  const readAll = async () => {
    const reader = await parquetFormat.open(train, storage)
    for (const block of train.details.keys()) await reader.readBlock?.(block, names)
  }
  await readAll()
  const start = process.cpuUsage()
  let [rows, used] = [0, 0]
  while (used < seconds) {
    await readAll()
    rows += train.count
    const { user, system } = process.cpuUsage(start)
    used = (user + system) / 1e6
  }
  await storage.close()
  return rows / used
}
