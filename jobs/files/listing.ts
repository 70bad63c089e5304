import type { JobFile } from '../../files/job-files.ts'
import { snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import type { Mesh } from '../../mesh/index.ts'
import { keptNames, withoutAbandoned } from '../abandoned-checkpoints.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointOf, isSplitCheckpoint, MANIFEST_FILE, STATE_FILE } from '../checkpoint-names.ts'
import { type Block, MAX_RESULT_FILES } from '../records.ts'
import { TENSOR_PIECE, wholeNameOf } from '../tensor-names.ts'
import { completeCheckpoints, liveOffers, offersOf } from './offers.ts'
import { isOld } from './old-versions.ts'

/**
 * Lists the files of a job on all nodes. The last offer of a node that is down is included, because others may have copies. The checkpoint
 * of a split model is listed only once it is complete.
 */
export function listFiles(mesh: Mesh, job: LocalJob): Block[] {
  const files = heldFiles(mesh, job)
  const alive = new Set(mesh.alive())
  const available = snapshotChain(files.keys())
  for (const { holder, blocks } of offersOf(mesh, job)) {
    if (alive.has(holder) || holder === mesh.peer) continue
    const known = { files, result: job.result, branch: job.branch, oldestKept: job.oldestKept, snapshotChain: available }
    for (const block of withoutAbandoned([...files.values(), ...blocks]))
      if (!files.has(block.name) && !isOld(known, block.name)) files.set(block.name, block)
  }
  const complete = completeCheckpoints(files.keys())
  const isUsable = (checkpoint = '') => !isSplitCheckpoint(checkpoint) || complete.includes(checkpoint)
  const snapshots = [...available, ...snapshotChain(files.keys())]
  const isCurrent = (name: string) => snapshotOf(name) === undefined || snapshots.includes(name)
  return [...files.values()]
    .filter(({ name }) => isUsable(checkpointOf(name)) && isCurrent(name))
    .map(({ name, cid, bytes }) => ({ name, cid, bytes }))
    .sort((a, b) => (a.name < b.name ? -1 : 1))
}

/**
 * Returns what {@link listFiles} leaves out of an ended job because of an edit on this node: the edited files that no other node has, and
 * the rest of their snapshot, which a client can still use.
 */
export function hiddenByEdits(mesh: Mesh, job: LocalJob): JobFile[] {
  if (job.result === undefined || job.editedFiles.size === 0) return []
  const listed = new Set(listFiles(mesh, job).map(({ name }) => name))
  const held = heldFiles(mesh, job)
  const isCurrent = (name: string) => checkpointOf(name) === undefined || listed.has(`checkpoints/${checkpointOf(name)}/${MANIFEST_FILE}`)
  const others = [...job.editedFiles].filter(name => snapshotOf(name) === undefined && isCurrent(name))
  return [...snapshotChain([...held.keys(), ...job.editedFiles]), ...others]
    .filter(name => !listed.has(name))
    .map(name => {
      const block = held.get(name)
      return block === undefined ? { name, cid: '', bytes: 0, isEdited: true } : { name, cid: block.cid, bytes: block.bytes }
    })
}

/** Returns the files that this node or another live node holds, by name, without abandoned checkpoints. */
export function heldFiles(mesh: Mesh, job: LocalJob): Map<string, Block> {
  const [offers, own] = [liveOffers(mesh, job).map(offer => offer.blocks), [...job.files.values()]]
  const files = new Map(withoutAbandoned([...offers.flat(), ...own]).map(block => [block.name, block]))
  // A job that repeats steps can write two checkpoints of one name, and a manifest is valid only for the state that it was written with.
  for (const blocks of [...offers, own]) {
    for (const { name, cid } of blocks) {
      const checkpoint = checkpointOf(name)
      if (checkpoint === undefined || name !== `checkpoints/${checkpoint}/${STATE_FILE}` || files.get(name)?.cid !== cid) continue
      const manifest = blocks.find(block => block.name === `checkpoints/${checkpoint}/${MANIFEST_FILE}`)
      if (manifest !== undefined) files.set(manifest.name, manifest)
    }
  }
  return files
}

/** Returns the names that the result of a job lists, if it ends on this node: its newest snapshot and checkpoint, and its other results. */
export function mainFilesOf(job: LocalJob): string[] {
  const names = keptNames(job.files.values())
  const manifests = names.filter(name => name === `checkpoints/${checkpointOf(name)}/${MANIFEST_FILE}`).sort()
  const results = names.filter(name => job.kind.resultFiles.test(name) && snapshotOf(name) === undefined && !TENSOR_PIECE.test(name))
  const byDepth = results.sort((a, b) => wholeNameOf(a).split('/').length - wholeNameOf(b).split('/').length)
  return [...snapshotChain(names).slice(-1), ...manifests.slice(-1), ...byDepth]
    .filter(name => name.length <= 256)
    .slice(0, MAX_RESULT_FILES)
}
