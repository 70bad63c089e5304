/**
 * Gives a script on another machine the results of earlier jobs when it looks for them. python/gradmesh_engine/files/earlier.py waits
 * meanwhile, so that every trainer's script gets the same answer in the same step.
 *
 * The trainers talk through findings, because a script may look before its trainer has a channel to the others:
 *
 * 1. With its start-up, the original publishes the results that have stayed on its machine.
 * 2. A follower claims the next number for the paths that it wants.
 * 3. The original adds those to a snapshot, and answers under the same number with the snapshot's id.
 */
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import type { Read, WorkingFolder } from '../../../files/index.ts'
import { type Log, named, type PrivateFolder, parentsOf, totalBytes } from '../../../files/projects/index.ts'
import { originalNodeOf } from '../../../jobs/records.ts'
import { writeAtomicallySync } from '../../../system/disk/index.ts'
import type { JobRecord } from '../../job/records.ts'
import type { NodeClient } from '../network/node-client.ts'
import { within } from './start-up.ts'

const LIST_FINDING = 'earlier'
/** A finding has at most 60,000 characters. */
const MAX_CHARACTERS = 55_000
/** A listing does not say which of its files the script needs, so it brings them only up to this size. */
const MAX_LISTED_BYTES = 2 ** 30
/** The original asks its node, and so looks less often than a follower, which only lists a folder. */
const POLL_MS = { original: 250, follower: 25 }
/** A trainer whose files do not count waits this long before it refuses. It may be about to lead, or another part of its model may answer. */
const REFUSAL_DELAY_MS = 5000

/** A file in a run folder also has the length of that folder's path. */
type Listed = [path: string, bytes: number, runLength?: number]

export interface EarlierResultsInit {
  record: JobRecord
  node: NodeClient
  log: Log
  /** A script that starts again gets new ones. */
  folder: { readonly project: PrivateFolder; readonly working: WorkingFolder }
}

export class EarlierResults {
  /** The original sets it. It takes a snapshot of some results and returns its id, or undefined if this trainer's files do not count. */
  send: (reads: Read[]) => Promise<string | undefined> = async () => undefined
  readonly #init: EarlierResultsInit
  #listed: Listed[] | undefined
  /** The number of the next request. */
  #next = 0
  #refusesAt: number | undefined

  constructor(init: EarlierResultsInit) {
    this.#init = init
  }

  /** Publishes the original's results, unless the job has a list. The journal must have been read. */
  async publish(): Promise<void> {
    const { record, node, folder } = this.#init
    if (node.peer !== originalNodeOf(record) || this.#listed !== undefined) return
    const results = await folder.working.sideEffects.reads.available(folder.working.snapshot, record.submitted)
    const listed = results.map(({ entry: { path, bytes } }): Listed => {
      const run = parentsOf(path).findLast(parent => folder.working.journal.hidden.has(join(folder.project.cwd, parent)))
      return run === undefined ? [path, bytes] : [path, bytes, run.length]
    })
    if (listed.length > 0) await node.agree(LIST_FINDING, within(MAX_CHARACTERS, listed))
    await this.learn()
  }

  /**
   * Begins to serve or to request the results, once the job has a list of them.
   *
   * @returns a result that the script has missed before this
   */
  async learn(): Promise<string | undefined> {
    const { record, node, folder } = this.#init
    const isHome = node.peer === originalNodeOf(record)
    const isFirst = this.#listed === undefined
    this.#listed ??= ((await node.agree(LIST_FINDING, null)).value as Listed[] | null) ?? undefined
    if (this.#listed === undefined) return undefined
    if (isFirst)
      void (isHome ? this.#repeat(() => this.#serve(), POLL_MS.original) : this.#repeat(() => this.#answerScript(), POLL_MS.follower))
    if (isHome) return undefined
    const paths = this.#listed.map(([path]) => path)
    const runs = [...new Set(this.#listed.flatMap(([path, , runLength]) => (runLength ? path.slice(0, runLength) : [])))]
    const work = dirname(folder.project.journal)
    const wasKnown = existsSync(join(work, 'earlier'))
    mkdirSync(join(work, 'wanted'), { recursive: true })
    if (!wasKnown) writeAtomicallySync(join(work, 'earlier'), [JSON.stringify({ paths, runs })], { flush: 'nothing' })
    return wasKnown ? undefined : paths.find(path => folder.working.journal.missed.has(join(folder.project.cwd, path)))
  }

  /** It never rejects, and ends with the trainer. */
  async #repeat(work: () => Promise<void>, intervalMs: number): Promise<void> {
    while (!this.#init.node.failed.aborted) {
      // A call to the node is made again, and another trainer in the same folder may have taken a request.
      await work().catch(() => {})
      await sleep(intervalMs, undefined, { ref: false })
    }
  }

  async #serve(): Promise<void> {
    const { record, node, folder } = this.#init
    for (; ; this.#next++) {
      const wanted = (await node.agree(`wanted${this.#next}`, null)).value as string[] | null
      if (wanted === null || (await node.followsOriginal(record))) return
      if ((await node.agree(`sent${this.#next}`, null)).value !== null) continue
      const { sideEffects, snapshot } = folder.working
      // The follower warns of what does not arrive.
      const id = await sideEffects.reads
        .resultsAmong(wanted, snapshot)
        .then(this.send)
        .catch(() => '')
      this.#refusesAt ??= performance.now() + REFUSAL_DELAY_MS
      if (id === undefined && performance.now() < this.#refusesAt) return
      this.#refusesAt = undefined
      await node.agree(`sent${this.#next}`, id ?? '')
    }
  }

  async #answerScript(): Promise<void> {
    const requests = join(dirname(this.#init.folder.project.journal), 'wanted')
    // The folder is absent while the script starts again.
    for (const name of existsSync(requests) ? readdirSync(requests) : []) {
      if (name.includes('.')) continue
      const request = JSON.parse(readFileSync(join(requests, name), 'utf8'))
      await this.#supply(request).catch(({ message }: Error) => {
        this.#init.log('warn', [`the script lacks the earlier ${request.path || 'results'} on ${this.#init.node.peer}: ${message}`])
      })
      rmSync(join(requests, name), { force: true })
    }
  }

  async #supply({ path, lists }: { path: string; lists: boolean }): Promise<void> {
    const { record, node, log, folder } = this.#init
    const { working } = folder
    const isWanted = (other: string): boolean => other === path || (lists && dirname(other) === (path || '.'))
    const below = this.#listed!.filter(([other]) => path === '' || `${other}/`.startsWith(`${path}/`))
    const missing = new Set(await working.missingInputs(below.map(([other]) => other)))
    const depth = (path === '' ? 0 : path.split('/').length) + Number(lists)
    await working.addInputFolders([...missing].map(other => dirname(other).split('/').slice(0, depth).join('/')))
    const files = below.filter(([other]) => missing.has(other) && isWanted(other))
    const paths = files.map(([other]) => other)
    if (paths.length === 0) return
    const isTooLarge = lists && totalBytes(files.map(([, bytes]) => ({ bytes }))) > MAX_LISTED_BYTES
    // A snapshot that cannot be fetched leaves the files missing, which the warning says.
    if (!isTooLarge) await this.#fetch(paths).catch(() => {})
    const absent = await working.missingInputs(paths)
    if (absent.length === 0) return
    log('warn', [
      `the script ${lists ? 'has listed the folder of' : 'has looked for'} ${named(absent)} on ${node.peer}, which has stayed on ` +
        `${record.submitter}; if it needs that, pass --share ${absent.length > 1 && path !== '' ? path : absent[0]}`
    ])
  }

  async #fetch(paths: string[]): Promise<void> {
    const { record, node, folder } = this.#init
    // A request must not stay unanswered for a later original.
    if (!(await node.followsOriginal(record))) return
    const isOwn = async (): Promise<boolean> =>
      JSON.stringify((await node.agree(`wanted${this.#next}`, paths)).value) === JSON.stringify(paths)
    while (!(await isOwn())) this.#next++
    const finding = `sent${this.#next++}`
    while (await node.followsOriginal(record)) {
      const id = (await node.agree(finding, null)).value as string | null
      if (id !== null) return id === '' ? undefined : await folder.working.placeEarlier(id)
      await sleep(POLL_MS.follower)
    }
  }
}
