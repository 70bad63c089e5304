import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { FencedError, NotFoundError, UnreachableError } from '../../../common/index.ts'
import { PlainFolder } from '../../../files/index.ts'
import type { Entry } from '../../../files/projects/index.ts'
import { processLogger, type ScriptOutput } from '../../../jobs/worker-process/index.ts'
import { bindToPlace } from '../../../mesh/index.ts'
import { freeBytesOf, isDiskFull } from '../../../system/disk/index.ts'
import { CHECKPOINT_FOLDER, RESUME_FILE, type ScriptRecord } from '../records.ts'
import { isWholeSave } from '../restarts/writers-core.ts'
import {
  type Cost,
  type Counts,
  type Exit,
  mayHaveCutFiles,
  type Notes,
  type Polled,
  type Prepared,
  type Request,
  type Restored,
  type ScriptInit,
  type Start
} from './calls.ts'
import { bindingOf, commandOf, type Project } from './launch.ts'
import { OtherFiles } from './other-files.ts'
import { SETTLE_TIMEOUT_MS } from './rank-calls.ts'
import type { RankFiles } from './rank-files.ts'
import { numbered, type Rank } from './ranks-core.ts'
import { probeHosts, type ReservedPort, reservePort } from './routes.ts'
import type { ScoreWatch } from './score-watch.ts'
import { ScriptProcess } from './script-process.ts'

/** How often, and at which interval, a node asks for a snapshot of which it has not heard yet. */
const LOCATE_ATTEMPTS = 100
const LOCATE_INTERVAL_MS = 100
const QUIET_MS = 500
/** A disk counts as full with less free space than this. */
const MIN_FREE_BYTES = 2 ** 20
/** A shell exits with this code plus the number of the signal that has killed its command. */
const SIGNAL_BASE = 128

export interface AttemptInit {
  id: string
  generation: number
  ranks: Rank[]
  self: Rank
  record: ScriptRecord
  worker: ScriptInit
  project: Project
  files: RankFiles
  /** Returns the local path of a snapshot, which the node fetches if necessary. */
  locate(snapshot: string): Promise<string>
  output: ScriptOutput
  score: ScoreWatch
  onFullDisk(cause: string): void
  onSecret(path: string): void
}

/** One rank's part in one start of the script. It carries out the calls of the leader. */
export class Attempt {
  readonly id: string
  readonly generation: number
  readonly leader: Rank
  /** It is set once the script has been started. */
  counts: Counts | undefined
  readonly #init: AttemptInit
  readonly #folder: PlainFolder
  #port: ReservedPort | undefined
  #process: ScriptProcess | undefined
  #restoring: Promise<unknown> | undefined
  /** Only the first worker on a node has it. */
  #otherFiles: OtherFiles | undefined
  #isOver = false
  /** This worker's rank in the script, once that has been started. */
  #rank = 0
  #notes: (Notes & { at: number }) | undefined

  constructor(init: AttemptInit) {
    this.#init = init
    this.id = init.id
    this.generation = init.generation
    this.leader = init.ranks[0]!
    this.#folder = new PlainFolder(join(init.worker.folder, CHECKPOINT_FOLDER), init.onSecret)
  }

  get isRunning(): boolean {
    return this.#process !== undefined && this.#process.exit === undefined
  }

  /** Whether the script has ended here, or will not start any more. */
  get hasEnded(): boolean {
    return this.#isOver || this.#process?.exit !== undefined
  }

  get checkpointFolder(): string {
    return this.#folder.path
  }

  get cost(): Cost | undefined {
    const notes = this.#notes
    return notes && { ...notes.cost, pausedMs: notes.cost.pausedMs + performance.now() - notes.at }
  }

  get files(): RankFiles {
    return this.#init.files
  }

  async reservePort(): Promise<Pick<Prepared, 'hosts' | 'port'>> {
    const { announce = [], listen } = this.#init.worker
    this.#port = await reservePort([...announce, ...listen], this.id)
    return { hosts: this.#port.hosts, port: this.#port.port }
  }

  probe(hosts: string[], port: number): Promise<Record<string, string>> {
    return probeHosts(hosts, port, this.id)
  }

  async restore(snapshot: string | null): Promise<Entry[]> {
    const { record, worker, project, files, locate } = this.#init
    if (project.left !== undefined) {
      this.#otherFiles = new OtherFiles({
        left: project.left,
        jobFolder: worker.folder,
        project,
        working: files.working,
        home: record.submitter
      })
      await this.#needingRoom(this.#otherFiles.prepare())
    }
    const initial = record.spec.resume === undefined ? undefined : join(worker.folder, RESUME_FILE)
    const archive = snapshot === null ? initial : await this.#needingRoom(locate(snapshot))
    this.#checkNotOver()
    const restoring = this.#folder.restore(archive)
    this.#restoring = restoring
    return await this.#needingRoom(restoring)
  }

  updateFiles(request: Request<'updateFiles'>): Promise<Restored> {
    const updating = this.files.update(request)
    return this.#process === undefined ? this.#needingRoom(updating) : updating
  }

  async start(start: Start): Promise<void> {
    const { record, worker, project, output, files } = this.#init
    const ranks = numbered(this.#init.ranks.filter(({ trainer }) => start.trainers.includes(trainer)))
    const self = ranks.find(({ trainer }) => trainer === this.#init.self.trainer)!
    this.#rank = self.rank
    const place = bindingOf(record.spec, worker, project)
    // The script inherits the cores of this process, which serves only its GPU.
    if (place !== undefined) await bindToPlace(place, processLogger())
    this.#checkNotOver()
    this.#port?.release()
    this.counts = start.counts
    const command = commandOf(record, worker, project, { ranks, self, start, checkpointFolder: this.#folder.path, files })
    if (!record.spec.isPlain) output.rank = self.rank
    output.isMain = self.rank === 0
    this.#process ??= new ScriptProcess({ ...command, output, onLine: line => this.#init.score.notePrinted(line) }, exit =>
      this.#isAbrupt(exit)
    )
  }

  async poll({ folder, isUrgent, notes }: Request<'poll'>): Promise<Polled> {
    if (this.#process === undefined) throw new UnreachableError('the script has not been started')
    if (notes !== undefined) {
      this.#notes = { ...notes, at: performance.now() }
      this.counts = notes.counts
    }
    // The exit is read first, so that the listing has everything that a script wrote before it ended.
    const { exit } = this.#process
    const judged = this.#otherFiles === undefined || this.#isOver ? exit && { exit } : await this.#otherFiles.poll(exit)
    const report = this.files.reportOf(this.#rank)
    const reason = existsSync(report) ? readFileSync(report, 'utf8') : undefined
    const own = { ...judged, lacksGroup: reason === '', ...(reason && { otherFiles: reason }) }
    return folder ? { ...own, ...(await this.files.poll(isUrgent)), folder: await this.#folder.scan() } : own
  }

  /** Saves a checkpoint that this node has completed by itself in the project, after the loss of the leader. */
  async saveAlone(): Promise<void> {
    const [notes, until] = [this.#notes, performance.now() + SETTLE_TIMEOUT_MS]
    if (notes?.soleSaves === undefined || this.#isOver) return
    let found = await this.files.poll(true)
    while (found.writing === 'busy' && performance.now() < until) found = await sleep(QUIET_MS).then(() => this.files.poll(true))
    if (found.writing === 'busy' || mayHaveCutFiles(this.#process?.exit) || !isWholeSave(found.written, notes.soleSaves)) return
    await this.saveFiles({ after: this.files.working.snapshot.id, isSettled: false })
    notes.cost.unsavedMs = 0
  }

  saveFiles(request: Request<'saveFiles'>): Promise<string | null> {
    return this.files.save(request, this.generation)
  }

  async merge(snapshot: string, listing: Entry[]): Promise<Entry[]> {
    for (let attempt = 1; ; attempt++) {
      try {
        const archive = await this.#init.locate(snapshot)
        this.#checkNotOver()
        return await this.#folder.merge(archive, listing)
      } catch (error) {
        if (!(error instanceof NotFoundError) || attempt === LOCATE_ATTEMPTS) throw error
        await sleep(LOCATE_INTERVAL_MS)
      }
    }
  }

  read(path: string, offset: number, length: number): Promise<Uint8Array> {
    return this.#folder.read(path, offset, length)
  }

  /** Stops the script. Afterwards nothing changes the checkpoint folder, but it can still be read. */
  async stop(): Promise<Exit | null> {
    this.#isOver = true
    this.#port?.release()
    // The caller of a restore that fails gets its error.
    await this.#restoring?.catch(() => {})
    return (await this.#process?.stop()) ?? null
  }

  async #isAbrupt({ code, lastError }: Exit): Promise<boolean> {
    const { record, worker, onFullDisk } = this.#init
    if (code === null || code === 0) return false
    // PyTorch's writer does not say why it has failed.
    const isFull = ((await freeBytesOf(worker.folder)) ?? MIN_FREE_BYTES) < MIN_FREE_BYTES
    if (isFull && !this.#isOver) onFullDisk(lastError)
    return isFull || record.spec.perNode === true || (record.spec.noPython === true && code > SIGNAL_BASE)
  }

  #needingRoom<T>(step: Promise<T>): Promise<T> {
    return step.catch(error => {
      if (isDiskFull(error)) this.#init.onFullDisk(error.message)
      throw error
    })
  }

  #checkNotOver(): void {
    if (this.#isOver) throw new FencedError('this attempt has been stopped')
  }
}
