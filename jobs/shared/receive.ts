/** Fetches the copy of a shared path from the nodes that have it. */
import { constants } from 'node:fs'
import { copyFile, readFile, rm, stat } from 'node:fs/promises'
import { bytes, time } from '../../common/text/index.ts'
import { displayName, isLarge, type Pack } from '../../files/sharing/index.ts'
import { createAtomically } from '../../system/disk/index.ts'
import type { ContentStore } from '../store/content-store.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'
import { fill } from './fill.ts'

/** The time between two lines of progress grows from the first of these to the second, so that a long copy does not flood the log. */
const FIRST_REPORT_MS = 3000
const MAX_REPORT_INTERVAL_MS = 30_000
/** A node that has the files may still be checking them. */
const PATIENCE_MS = 5000

export interface Reception {
  store: ContentStore
  holders(): string[]
  /** Whether the transfer should give way to gradients. */
  isBackground(): boolean
  signal: AbortSignal
}

/** @throws NotFoundError if no live node has the manifest */
export async function receiveManifest(copy: Copy, reception: Reception): Promise<void> {
  if (!copy.hasManifest) await reception.store.fetch(copy.about.manifest, copy.manifestPath, fetchOptions(copy, reception))
}

/** @throws NotFoundError if no live node has one of the packs, or TooLargeError if the disk has no room */
export async function receivePacks(
  copies: Copies,
  copy: Copy,
  missing: Pack[],
  reception: Reception,
  log: (line: string) => void
): Promise<void> {
  const name = displayName(copy.about.path)
  const started = performance.now()
  let reportAt = 0
  let received = 0
  const onProgress = (done: number, total: number): void => {
    const elapsed = performance.now() - started
    received = done
    if (done === 0 || done === total || elapsed < reportAt) return
    const left = reportAt === 0 ? '' : `, about ${time((elapsed * (total - done)) / done)} left`
    log(`receiving ${name}: ${bytes(done)} of ${bytes(total)}${left}`)
    reportAt = elapsed + Math.min(FIRST_REPORT_MS + elapsed / 4, MAX_REPORT_INTERVAL_MS)
  }
  await fill(copies, copy, missing, {
    obtain: (pack, count) => receivePack(copy, pack, reception, count),
    onProgress,
    signal: reception.signal
  })
  if (received === 0) return
  const kept = received < copy.about.bytes ? `; the other ${bytes(copy.about.bytes - received)} were here already` : ''
  log(`received ${bytes(received)} of ${name} in ${time(performance.now() - started)}${kept}`)
}

async function receivePack(copy: Copy, pack: Pack, reception: Reception, onProgress: (bytes: number) => void): Promise<void> {
  if (pack.bytes === 0) return await copy.tree.unpack(pack, new Uint8Array())
  const { store } = reception
  const path = copy.scratchPath(pack)
  await store.fetch({ cid: pack.cid, bytes: pack.bytes }, path, { ...fetchOptions(copy, reception), onProgress })
  store.remove(path)
  try {
    if (!isLarge(pack)) return await copy.tree.unpack(pack, await readFile(path))
    // The store may have linked another job's result, which a script must not be able to reach.
    if ((await stat(path)).nlink > 1) await createAtomically(path, own => copyFile(path, own, constants.COPYFILE_FICLONE))
    await copy.tree.moveIn(pack.files[0]!, path)
  } finally {
    await rm(path, { force: true })
  }
}

function fetchOptions(copy: Copy, { holders, isBackground, signal }: Reception) {
  const priority = isBackground() ? 'background' : 'awaited'
  return {
    name: displayName(copy.about.path),
    holders,
    priority,
    partialFolder: copy.partialFolder,
    patienceMs: PATIENCE_MS,
    signal
  } as const
}
