/** Completes a copy, from earlier versions on the same node as far as possible. */

import { totalBytes } from '../../files/projects/index.ts'
import { ENTRY_BYTES, type FileTree, isLarge, type Pack, type SharedFile } from '../../files/sharing/index.ts'
import { diskUsage } from '../../system/disk/index.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'

/** Several packs are in progress, so that the link stays busy while one is written. */
const PACKS_IN_PROGRESS = 4
const MAX_EARLIER_VERSIONS = 2

export interface FillOptions {
  /** Puts a pack that this node does not have into the copy. */
  obtain(pack: Pack, onProgress: (bytes: number) => void): Promise<void>
  /** Reports the bytes of those packs. It is first called once they are known to fit on the disk. */
  onProgress(bytes: number, totalBytes: number): void
  signal?: AbortSignal | undefined
}

/** Returns the space that files take on a disk, at most. */
export function diskBytesOf(files: readonly SharedFile[]): number {
  return totalBytes(files) + files.length * ENTRY_BYTES
}

/** @param missing - the packs that the copy lacks @throws TooLargeError if the disk has no room for them */
export async function fill(copies: Copies, copy: Copy, missing: Pack[], options: FillOptions): Promise<void> {
  const { path } = copy.about
  for (const earlier of copies
    .relatedTo(path)
    .filter(other => other !== copy)
    .slice(0, MAX_EARLIER_VERSIONS)) {
    if (missing.length === 0 || copies.find(earlier.about) !== earlier) continue
    earlier.users++
    missing = await reuse(copies, copy, missing, earlier).finally(() => earlier.users--)
  }
  const reservation = { bytes: missing.reduce((sum, pack) => sum + diskBytesOf(pack.files), 0) }
  // What an interrupted transfer has received is on the disk already.
  await copies.checkRoom(path, Math.max(0, reservation.bytes - (await diskUsage(copy.partialFolder))))
  copies.reservations.add(reservation)
  await obtainAll(copy, missing, reservation, options).finally(() => copies.reservations.delete(reservation))
  await copy.save({ isComplete: true })
}

/** Copies a pack into a copy from files with the same content. */
export async function copyPack<File extends SharedFile>(copy: Copy, pack: Pack, from: FileTree<File>, theirs: Pack<File>): Promise<void> {
  if (!isLarge(pack) || !isLarge(theirs)) return await copy.tree.unpack(pack, await from.read(theirs))
  await from.copyOut(theirs.files[0]!, copy.scratchPath(pack))
  await copy.tree.moveIn(pack.files[0]!, copy.scratchPath(pack))
}

/** Takes the packs that another copy has, and returns the others. */
async function reuse(copies: Copies, copy: Copy, missing: Pack[], earlier: Copy): Promise<Pack[]> {
  const known = Map.groupBy((await earlier.manifest()).packs, pack => pack.cid)
  const left: Pack[] = []
  for (const pack of missing) {
    const candidates = known.get(pack.cid) ?? []
    const twin = candidates.find(other => hasSameFiles(pack, other))
    const theirs = twin ?? candidates[0]
    if (theirs === undefined || (await earlier.findChanged(theirs))) {
      left.push(pack)
      continue
    }
    if (twin === undefined || !(await copy.tree.link(pack, earlier.tree, twin))) {
      await copies.checkRoom(copy.about.path, diskBytesOf(pack.files))
      await copyPack(copy, pack, earlier.tree, theirs)
    }
    copy.serve(pack)
  }
  return left
}

/** Whether two packs with the same content differ at most in the names of their files. */
function hasSameFiles({ files }: Pack, other: Pack): boolean {
  const isSame = (a: SharedFile, b: SharedFile) => a.bytes === b.bytes && a.modified === b.modified && a.executable === b.executable
  return files.length === other.files.length && files.every((file, index) => isSame(file, other.files[index]!))
}

async function obtainAll(copy: Copy, packs: Pack[], reservation: { bytes: number }, options: FillOptions): Promise<void> {
  if (packs.length === 0) return
  const queue = [...Map.groupBy(packs, pack => pack.cid).values()]
  // Nodes begin at different packs, so that they can soon take packs from each other.
  const rotated = queue.splice(Math.floor(Math.random() * queue.length)).concat(queue)
  const total = totalBytes(rotated.map(equal => equal[0]!))
  let done = 0
  options.onProgress(done, total)
  const obtainOnce = async ([pack, ...repeats]: Pack[]): Promise<void> => {
    let counted = 0
    const count = (bytes: number): void => {
      done += bytes - counted
      reservation.bytes -= bytes - counted
      counted = bytes
      options.onProgress(done, total)
    }
    await options.obtain(pack!, count)
    count(pack!.bytes)
    copy.serve(pack!)
    for (const repeat of repeats) await copyPack(copy, repeat, copy.tree, pack!)
  }
  const errors: unknown[] = []
  const work = async (): Promise<void> => {
    while (rotated.length > 0 && errors.length === 0) {
      options.signal?.throwIfAborted()
      await obtainOnce(rotated.shift()!)
    }
  }
  // Nothing may write to the copy after this function has returned, so a failure waits for the other packs in progress.
  await Promise.all(Array.from({ length: PACKS_IN_PROGRESS }, () => work().catch(error => errors.push(error))))
  if (errors.length > 0) throw errors[0]
}
