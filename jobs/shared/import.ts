/** Makes the submitting node's copy of a shared path. Later edits of the user's files therefore never reach the job. */
import { createHash } from 'node:crypto'
import { dirname } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { digestId } from '../../actors/index.ts'
import { totalBytes } from '../../files/projects/index.ts'
import {
  encodeManifest,
  inPacks,
  type Manifest,
  type Pack,
  type SourceFile,
  type SourceListing,
  SourceTree,
  versionOfFiles
} from '../../files/sharing/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import type { SharedPath } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'
import type { SharingProgress } from '../types.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'
import { copyPack, diskBytesOf, fill } from './fill.ts'

const READ_BYTES = 2 ** 20

export interface Import {
  /** The path on the user's machine. */
  path: string
  /** The path on this node, which is another one for an upload. */
  source: string
  listing: SourceListing
  owner: string
  /** It is updated as the work goes on. */
  progress: SharingProgress
  /** Checks an existing copy, and returns the packs that it lacks. */
  check(copy: Copy): Promise<Pack[]>
  signal: AbortSignal
}

/** @throws InvalidParametersError if a file changes meanwhile, or TooLargeError if the disk has no room */
export async function importPath({ copies, store }: { copies: Copies; store: ContentStore }, request: Import): Promise<SharedPath> {
  const { path, listing, progress, signal } = request
  const related = copies.relatedTo(path)
  // The exact need is known only after everything has been read, which may take long.
  const reusable = totalBytes(related.map(copy => copy.about))
  await copies.checkRoom(path, related.length === 0 ? diskBytesOf(listing.files) : Math.max(0, totalBytes(listing.files) - reusable))

  const tree = new SourceTree(dirname(request.source))
  const { packs, versions } = await hashPacks(tree, request, related)
  const manifest = { folders: listing.folders, packs }
  const shared = { path, files: listing.files.length, bytes: totalBytes(packs), manifest: await describeManifest(manifest) }
  await copies.use(shared, request.owner, async copy => {
    if (!copy.hasManifest) {
      await writeAtomically(copy.manifestPath, encodeManifest(manifest))
      await store.add(shared.manifest, copy.manifestPath)
    }
    await copy.save({ versions })
    const sources = new Map(packs.map(pack => [pack.cid, pack]))
    await fill(copies, copy, await request.check(copy), {
      obtain: pack => copyPack(copy, pack, tree, sources.get(pack.cid)!),
      onProgress: (bytes, total) => Object.assign(progress, { stage: 'copying', bytes, totalBytes: total }),
      signal
    })
  })
  return shared
}

async function hashPacks(tree: SourceTree, { listing, progress, signal }: Import, related: Copy[]) {
  const packs: Pack<SourceFile>[] = []
  const versions: Record<string, string> = {}
  Object.assign(progress, { stage: 'reading', totalBytes: totalBytes(listing.files) })
  for (const files of inPacks(listing.files)) {
    const bytes = totalBytes(files)
    const version = versionOfFiles(files)
    let cid = related.map(copy => copy.about.versions?.[version]).find(known => known !== undefined)
    if (cid === undefined) {
      const hash = createHash('sha256')
      for (let offset = 0; offset < bytes; offset += READ_BYTES) {
        signal.throwIfAborted()
        const chunk = await tree.read({ files, bytes }, offset, READ_BYTES)
        hash.update(chunk)
        progress.bytes += chunk.length
      }
      cid = digestId(hash.digest())
    } else {
      progress.bytes += bytes
    }
    versions[version] = cid
    packs.push({ cid, bytes, files })
    await nextTurn()
  }
  return { packs, versions }
}

async function describeManifest(manifest: Manifest): Promise<SharedPath['manifest']> {
  const hash = createHash('sha256')
  let bytes = 0
  for (const line of encodeManifest(manifest)) {
    hash.update(line)
    bytes += Buffer.byteLength(line)
    await nextTurn()
  }
  return { cid: digestId(hash.digest()), bytes }
}
