/** Copies SQLite databases while scripts keep them open. See https://www.sqlite.org/fileformat2.html for the offsets. */
import { closeSync, openSync, readSync, statSync } from 'node:fs'
import { open, writeFile } from 'node:fs/promises'

const MAGIC = 'SQLite format 3\0'
/** The change counter, and its copy that says whether the header's size is valid. */
const COUNTER_OFFSETS = [24, 92]
const INDEX_HEADER_BYTES = 136

/** Returns the database that a file is, or whose journal, log or index it is. */
export function databaseOf(file: string): string | undefined {
  const database = file.replace(/-(wal|shm|journal)$/, '')
  return headerOf(database).toString('latin1').startsWith(MAGIC) ? database : undefined
}

/** Whether a file is a database or its write-ahead log, and no transaction has changed it halfway. */
export function isWholeDatabase(file: string): boolean {
  const database = /-(shm|journal)$/.test(file) ? undefined : databaseOf(file)
  return database !== undefined && !statSync(`${database}-journal`, { throwIfNoEntry: false })?.size
}

export function isHdf5(file: string): boolean {
  return headerOf(file).toString('latin1').startsWith('\x89HDF\r\n')
}

/** Runs a write to a database or its log, and makes open connections drop the pages that they have cached. */
export async function withFreshCache(file: string, write: () => Promise<void>): Promise<void> {
  const database = databaseOf(file)
  const counterOf = (): number => headerOf(file).readUInt32BE(COUNTER_OFFSETS[0])
  const before = counterOf()
  await write()
  if (database === undefined) return
  // SQLite rebuilds an index without a valid header from the log.
  if (statSync(`${database}-shm`, { throwIfNoEntry: false }))
    return await writeFile(`${database}-shm`, Buffer.alloc(INDEX_HEADER_BYTES), { flag: 'r+' })
  if (file !== database || counterOf() > before) return
  const counter = Buffer.alloc(4)
  counter.writeUInt32BE((before + 1) >>> 0)
  const handle = await open(file, 'r+')
  await Promise.all(COUNTER_OFFSETS.map(offset => handle.write(counter, 0, counter.length, offset))).finally(() => handle.close())
}

function headerOf(file: string): Buffer {
  const header = Buffer.alloc(100)
  try {
    if (!statSync(file).isFile()) return header
    const descriptor = openSync(file, 'r')
    readSync(descriptor, header)
    closeSync(descriptor)
  } catch {
    // What is absent or cannot be read is no database.
  }
  return header
}
