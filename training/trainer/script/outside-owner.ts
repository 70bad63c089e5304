/**
 * Ties the main trainer to the disk on which it writes outside its project. Such files are on no other machine, so a main trainer that
 * cannot see them would start its logs anew, lack its earlier checkpoints, and leave the results in two places.
 *
 * 1. When its script first changes a place after its start-up, the main trainer claims that with a finding.
 * 2. A joiner that lacks a claimed place has the job keep the owner as its main trainer.
 * 3. If another trainer would become the main one all the same, the job waits for the owner while that has a slot, and otherwise fails.
 * 4. If the script removes all that is at a place, the owner gives it up with a further finding.
 */
import { existsSync, lstatSync, readdirSync, realpathSync } from 'node:fs'
import { open } from 'node:fs/promises'
import { dirname } from 'node:path'
import type { OutsidePlace, WorkingFolder } from '../../../files/index.ts'
import { named, type PrivateFolder } from '../../../files/projects/index.ts'
import { MAIN_SLOT_FINDING } from '../../../jobs/records.ts'
import type { NodeClient } from '../network/node-client.ts'
import { MAX_NAMED } from './handover.ts'
import { within } from './start-up.ts'

/** A script may make a new place in every step, and the first ones show its disks. */
const MAX_CLAIMS = 16
/** A place is given up only in this many of the first claims, so that it can be claimed again. */
const MAX_RELEASES = MAX_CLAIMS / 2
/** A finding has at most 60,000 characters. */
const MAX_CHARACTERS = 50_000
const MAX_WITNESSED_FILES = 3

/** A path that the script has changed, as its machine has seen it. The times are in nanoseconds. */
type Witness = [path: string, inode: string, born: string, modified: string]

interface Claim {
  slot: string
  /** The owner's private folder. */
  root: string
  places: (Pick<OutsidePlace, 'path' | 'kind'> & { witnesses: Witness[] })[]
  /** The places of earlier claims at which nothing is left. */
  emptied?: string[]
}

/** What a trainer cannot see of the job's files, and the slot of the trainer that has written those. */
export interface Lack {
  slot: string
  paths: string[]
  /** The cause and the remedy, if they are files of the user's that only that trainer has read (missed-files.ts). */
  refusal?: string
}

export interface OutsideOwnerInit {
  node: Pick<NodeClient, 'peer' | 'slot' | 'agree' | 'slots'>
  /** A script that starts again gets new ones. */
  folder: { readonly project: PrivateFolder; readonly working: Pick<WorkingFolder, 'outsidePlaces'>; readonly obstacle?: Lack | undefined }
}

export class OutsideOwner {
  readonly #init: OutsideOwnerInit
  readonly #claims: Claim[] = []
  /** The files that have been flushed, each with the time at which it had last been modified. */
  readonly #flushed = new Map<string, bigint>()

  constructor(init: OutsideOwnerInit) {
    this.#init = init
  }

  /** Claims the places that have no owner yet, and gives up the empty ones. Only the main trainer calls it, after it has read its journal. */
  async claim(): Promise<void> {
    const { node, folder } = this.#init
    const found = this.#claims.length < MAX_CLAIMS ? folder.working.outsidePlaces() : []
    if (found.length > 0) await this.#learn()
    const own = this.#current.flatMap(({ slot, places }) => (nodeOf(slot) === node.peer ? places : []))
    const emptied = own.flatMap(({ path, kind }) => (kind === 'disk' && this.#claims.length < MAX_RELEASES && isEmpty(path) ? path : []))
    const known = this.#current.flatMap(({ places }) => places).filter(({ path }) => !emptied.includes(path))
    const fresh = found.filter(({ path }) => !known.some(other => `${path}/`.startsWith(`${other.path}/`)))
    const described = fresh.map(({ path, kind, files }) => ({ path, kind, witnesses: kind === 'disk' ? witnessesOf(files) : [] }))
    const claim: Claim = { slot: node.slot, root: folder.project.root, places: within(MAX_CHARACTERS, described) }
    claim.emptied = within(MAX_CHARACTERS - JSON.stringify(claim.places).length, emptied)
    if (claim.places.length + claim.emptied.length > 0)
      this.#claims.push((await node.agree(`outside${this.#claims.length}`, claim)).value as Claim)
  }

  /** Returns what this trainer would lack as the main one. */
  async lack(): Promise<Lack | undefined> {
    await this.#learn()
    const lacking = this.#current.flatMap(claim =>
      claim.places.flatMap(place => (this.#sees(claim, place) ? [] : { slot: claim.slot, path: place.path }))
    )
    return lacking[0] ? { slot: lacking[0].slot, paths: lacking.map(({ path }) => path) } : this.#init.folder.obstacle
  }

  /** Keeps this trainer from displacing an owner whose files it lacks. */
  async defer(): Promise<void> {
    const lack = await this.lack()
    if (lack !== undefined) await this.#init.node.agree(MAIN_SLOT_FINDING, lack.slot)
  }

  /** Whether the owner is in the job, or is about to start again. */
  async isComing({ slot }: Lack): Promise<boolean> {
    const { node } = this.#init
    const isOwners = (other: string): boolean => (nodeOf(slot) === node.peer ? other === slot : nodeOf(other) === nodeOf(slot))
    return slot !== node.slot && (await node.slots()).some(isOwners)
  }

  /** Makes the files durable. Otherwise a power cut could leave the job with a checkpoint that is ahead of them. */
  async flush(): Promise<void> {
    for (const file of this.#init.folder.working.outsidePlaces().flatMap(({ files }) => files)) {
      const modified = statusOf(file)?.mtimeNs
      if (modified === undefined || this.#flushed.get(file) === modified) continue
      this.#flushed.set(file, modified)
      // The script may have removed the file since, and not every file system can flush a folder.
      for (const path of [file, dirname(file)]) await sync(path).catch(() => {})
    }
  }

  /** The claims without the places that have been given up since. */
  get #current(): Claim[] {
    return this.#claims.map((claim, i) => {
      const emptied = this.#claims.slice(i + 1).flatMap(later => later.emptied ?? [])
      return { ...claim, places: claim.places.filter(({ path }) => !emptied.includes(path)) }
    })
  }

  async #learn(): Promise<void> {
    for (;;) {
      const number = this.#claims.length
      const { value } = await this.#init.node.agree(`outside${number}`, null)
      if (value === null) return
      this.#claims[number] = value as Claim
    }
  }

  #sees({ slot, root }: Claim, { path, kind, witnesses }: Claim['places'][number]): boolean {
    const { node, folder } = this.#init
    const isSameNode = nodeOf(slot) === node.peer
    if (kind === 'disk') return isSameNode || witnesses.some(isHere)
    if (kind === 'private') return isSameNode && root === folder.project.root
    // A snapshot's files are not put behind a link that leads out of the private folder.
    const file = folder.project.root + path
    return !existsSync(file) || realpathSync(file).startsWith(`${folder.project.root}/`)
  }
}

export function nodeOf(slot: string): string {
  return slot.slice(0, slot.indexOf('/'))
}

export function describeLack({ slot, paths, refusal }: Lack): string {
  if (refusal !== undefined) return `the script has read ${named(paths, MAX_NAMED)} only on ${nodeOf(slot)}`
  return `the script has written outside its project on ${nodeOf(slot)}, in ${named(paths, MAX_NAMED)}`
}

export function describeRefusal(lack: Lack): string {
  if (lack.refusal !== undefined) return `the job cannot go on without ${nodeOf(lack.slot)}, because ${lack.refusal}`
  return (
    `${describeLack(lack)}, and no other trainer can continue those files; ` +
    'write them in the project or on a disk that all machines share, or put a file CACHEDIR.TAG into a folder of scratch files'
  )
}

/** The script may replace or remove a file, so its two folders count too if it has changed them since the job began. */
function witnessesOf(files: readonly string[]): Witness[] {
  const paths = files.slice(0, MAX_WITNESSED_FILES).flatMap(file => [file, dirname(file), dirname(dirname(file))])
  return [...new Set(paths)].flatMap((path): Witness[] => {
    const status = statusOf(path)
    const isRecent = status !== undefined && (files.includes(path) || Number(status.mtimeMs) >= performance.timeOrigin)
    return isRecent ? [[path, String(status.ino), String(status.birthtimeNs), String(status.mtimeNs)]] : []
  })
}

/** Machines from one image have the same inodes, some file systems number them anew on each machine, and NFS has no times of birth. */
function isHere([path, inode, born, modified]: Witness): boolean {
  const status = statusOf(path)
  if (status === undefined) return false
  const isSameBirth = String(status.birthtimeNs) === born || born === '0' || status.birthtimeNs === 0n
  return String(status.ino) === inode && isSameBirth ? status.mtimeNs >= BigInt(modified) : status.mtimeNs === BigInt(modified)
}

function isEmpty(path: string): boolean {
  try {
    return lstatSync(path).isDirectory() && readdirSync(path).length === 0
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'ENOENT'
  }
}

function statusOf(path: string) {
  try {
    return lstatSync(path, { bigint: true })
  } catch {
    // The file has gone, or is out of this user's reach.
    return undefined
  }
}

async function sync(path: string): Promise<void> {
  const status = lstatSync(path)
  if (!status.isFile() && !status.isDirectory()) return
  const handle = await open(path)
  await handle.sync().finally(() => handle.close())
}
