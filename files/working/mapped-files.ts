/** A write through a memory map need not change its file's times, so an ending compares such files by their content. */
import { statfsSync } from 'node:fs'
import { entryOf } from '../projects/index.ts'
import type { Use } from '../snapshots/open-files.ts'
import type { Checkout } from './checkout.ts'

/** On any other file system, at least the first write through a map changes the file's time. */
const TMPFS = 0x01021994
/** No file has this stamp. */
const UNKNOWN_STAMP = '?'

/** Makes the next search read the smallest of the files that the script has had mapped, up to `bytes` in all. Returns those files. */
export function distrustMapped({ journal, bases, fileOf, unsaved }: Checkout, inUse: ReadonlyMap<string, Use>, bytes: number): Set<string> {
  const sizes = [...journal.mapped.keys()].map(file => ({ file, size: entryOf(file)?.bytes ?? 0 })).filter(({ size }) => size > 0)
  const files = new Set<string>()
  let left = bytes
  for (const { file, size } of sizes.sort((a, b) => a.size - b.size)) {
    left -= size
    if (left < 0) break
    files.add(file)
    const given = journal.bases.get(file)
    if (given !== undefined && statfsSync(file).type === TMPFS) given.stamp = UNKNOWN_STAMP
    if (inUse.get(file) === 'mapped') unsaved.add(file)
  }
  for (const [path, base] of files.size === 0 ? [] : bases)
    if (files.has(fileOf(path))) base.local = { ...base.local, stamp: UNKNOWN_STAMP }
  return files
}
