import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { FencedError, NotFoundError, UnreachableError } from '../../../common/index.ts'
import type { ScriptOutput } from '../../jobs/worker-process/index.ts'
import type { Entry } from '../../projects/index.ts'
import { RESUME_FILE, type ScriptRecord } from '../records.ts'
import type { Counts, Exit, LeaderCalls, Prepared, Request, ScriptInit, Start } from './calls.ts'
import { CheckpointFolder } from './checkpoint-folder.ts'
import { commandOf, type Project } from './launch.ts'
import type { RankFiles } from './rank-files.ts'
import type { Rank } from './ranks-core.ts'
import { probeHosts, type ReservedPort, reservePort } from './routes.ts'
import { ScriptProcess } from './script-process.ts'

/** How often, and at which interval, a node asks for a snapshot of which it has not heard yet. */
const LOCATE_ATTEMPTS = 100
const LOCATE_INTERVAL_MS = 100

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
}

/** One rank's part in one start of the script. It carries out the calls of the leader. */
export class Attempt {
  readonly id: string
  readonly generation: number
  readonly leader: Rank
  /** It is set once the script has been started. */
  counts: Counts | undefined
  readonly #init: AttemptInit
  readonly #folder: CheckpointFolder
  #port: ReservedPort | undefined
  #process: ScriptProcess | undefined
  #restoring: Promise<unknown> | undefined
  #isOver = false

  constructor(init: AttemptInit) {
    this.#init = init
    this.id = init.id
    this.generation = init.generation
    this.leader = init.ranks[0]!
    this.#folder = new CheckpointFolder(init.worker.folder)
  }

  get isRunning(): boolean {
    return this.#process !== undefined && this.#process.exit === undefined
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
    const { record, worker, locate } = this.#init
    const initial = record.spec.resume === undefined ? undefined : join(worker.folder, RESUME_FILE)
    const archive = snapshot === null ? initial : await locate(snapshot)
    this.#checkNotOver()
    const restoring = this.#folder.restore(archive)
    this.#restoring = restoring
    return await restoring
  }

  async start(start: Start): Promise<void> {
    const { record, worker, project, ranks, self, output, files } = this.#init
    this.#checkNotOver()
    this.#port?.release()
    this.counts = start.counts
    const command = commandOf(record, worker, project, { ranks, self, start, checkpointFolder: this.#folder.path, files })
    output.rank = self.rank
    output.isMain = self.rank === 0
    this.#process ??= new ScriptProcess({ ...command, output })
  }

  async poll(withFolder: boolean): Promise<ReturnType<LeaderCalls['poll']>> {
    if (this.#process === undefined) throw new UnreachableError('the script has not been started')
    // The exit is read first, so that the listing has everything that a script wrote before it ended.
    const { exit } = this.#process
    if (!withFolder) return { ...(exit && { exit }) }
    return { ...(exit && { exit }), ...(await this.#init.files.poll()), folder: await this.#folder.scan() }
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

  #checkNotOver(): void {
    if (this.#isOver) throw new FencedError('this attempt has been stopped')
  }
}
