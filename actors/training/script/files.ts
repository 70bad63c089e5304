/** Keeps the files of an attached script on all of its trainers. python/gradmesh_engine/script/files.py asks for the snapshots. */
import { mkdir, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import { linkOrCopy } from '../../../disk/index.ts'
import { type Log, listFolder, PRIVATE_FOLDER_FEATURE, type PrivateFolder, withLocalPaths } from '../../projects/index.ts'
import { type Difference, hasProject, WorkingFolder } from '../../snapshots/index.ts'
import type { ScriptFolders } from '../engines/engine.ts'
import { codeFileName } from '../engines/pytorch/names.ts'
import { openProject } from '../engines/pytorch/source.ts'
import type { JobRecord } from '../job/records.ts'
import type { Generation } from '../trainer/loops/generations-core.ts'
import type { SnapshotMessage } from '../trainer/network/messages.ts'
import type { NodeClient } from '../trainer/network/node-client.ts'
import type { Peers } from '../trainer/network/peers.ts'
import { OUTPUT_FILE } from './description.ts'

/** Clients of release 0.3.0 download the files of `job.output_dir` one by one, and a node can offer only so many. */
const MAX_LISTED_FILES = 48
/** A larger snapshot travels while the trainers go on. */
const MAX_AWAITED_BYTES = 2 ** 20
/** A joining trainer is told of this many snapshots. If it has missed more since it became ready, it waits for its files. */
const REPEATED_ANNOUNCEMENTS = 32

export interface ScriptFilesInit {
  record: JobRecord
  /** The job's folder on this node. */
  folder: string
  node: NodeClient
  peers: Peers
  log: Log
  /** Returns the current generation of a synchronous job. */
  generation(): Generation | undefined
}

export class ScriptFiles implements ScriptFolders {
  readonly cwd: string
  readonly journal: string
  readonly outputDir: string
  readonly args: string[]
  readonly #init: ScriptFilesInit
  readonly #working: WorkingFolder
  /** The trainers that have not answered the latest announcement. */
  #unconfirmed = { id: '', trainers: new Set<string>() }
  readonly #saves = pLimit(1)
  readonly #messages = pLimit(1)
  /** The copies that nobody waits for, and the newest snapshot that they are to bring. */
  readonly #background = pLimit(1)
  #expected = ''
  /** The latest announcements of any trainer. */
  #announced: SnapshotMessage[] = []
  #mayBeUncopied = false
  #wake = () => {}
  #problem = ''

  private constructor(init: ScriptFilesInit, project: PrivateFolder, outputDir: string, working: WorkingFolder) {
    this.#init = init
    this.cwd = project.cwd
    this.journal = project.journal
    this.outputDir = outputDir
    this.args = withLocalPaths(init.record.spec.scriptArgs!, project)
    this.#working = working
    init.peers.on('change', () => this.#wake())
  }

  /** Unpacks the script's project, and adds the files that the job has written so far. */
  static async open(init: ScriptFilesInit): Promise<ScriptFiles> {
    const { record, folder, node, log } = init
    const code = join(folder, 'model', codeFileName(record.spec.model))
    const project = await openProject(code, { folder, upload: record.upload?.folder, isIsolated: record.spec.privateFolder })
    const output = join(folder, `.output-${node.slot.slice(node.peer.length + 1).replace(/\W/g, '-')}`)
    const working = await WorkingFolder.open({
      ...project,
      output,
      folder,
      node: node.peer,
      store: node,
      log,
      keepsLocalFiles: hasProject(record)
    })
    const files = new ScriptFiles(init, project, output, working)
    await files.update()
    // An earlier trainer on this node may have died while it awaited files.
    await working.receive().catch(files.#warnOfMissing)
    return files
  }

  async update({ waits = false } = {}): Promise<void> {
    await this.#messages(() => {})
    if (waits || !this.#isCopying) await this.#catchUp()
  }

  repeatAnnouncements(trainer: string): void {
    if (!this.#announced.some(({ contents }) => contents?.isLarge)) return
    // Fetching a small snapshot would also fetch the large ones after it.
    for (const message of this.#announced) this.#init.peers.send(trainer, { ...message, contents: { ...message.contents!, isLarge: true } })
  }

  /** A failure is only a warning. */
  save({ waits = false } = {}): Promise<void> {
    return this.#saves(async () => {
      const difference = await this.#take().catch(this.#warnOfUnsaved)
      const { id, archives } = this.#working.snapshot
      if (difference === undefined && (!waits || id === '')) return
      const mayGoOn = !waits && this.#init.record.requires?.includes(PRIVATE_FOLDER_FEATURE) === true
      const isLarge = mayGoOn && archives.at(-1)!.bytes > MAX_AWAITED_BYTES
      // A small snapshot builds on the large ones before it, and waiting for its copy would put those ahead of the gradients.
      this.#mayBeUncopied = mayGoOn && archives.some(({ bytes }) => bytes > MAX_AWAITED_BYTES)
      if (!this.#mayBeUncopied) await this.#working.replicate().catch(this.#warnOfUnsaved)
      await this.#announce({
        type: 'snapshot',
        id,
        isApplied: false,
        ...(mayGoOn && difference && { contents: { ...difference, isLarge } })
      })
    })
  }

  /** Saves what the script has written, and waits until another node has it. It does not tell the other trainers. */
  async saveAlone(): Promise<void> {
    await this.#saveAndReplicate().catch(this.#warnOfUnsaved)
  }

  async finish(): Promise<string[]> {
    const { folder, node } = this.#init
    const entries = await listFolder(this.outputDir, undefined, Number.POSITIVE_INFINITY)
    const names = entries.flatMap(({ path, type }) => (type === 'file' ? `output/${path}` : []))
    const listed = names.filter(name => OUTPUT_FILE.test(name)).slice(0, MAX_LISTED_FILES)
    await rm(join(folder, 'output'), { recursive: true, force: true })
    for (const name of listed) {
      await mkdir(dirname(join(folder, name)), { recursive: true })
      await linkOrCopy(join(this.outputDir, name.slice('output/'.length)), join(folder, name))
    }
    await this.#saveAndReplicate({ isSettled: true, omit: listed }).catch(cause => {
      throw new InvalidParametersError(`the script's files in ${this.cwd} on ${node.peer} cannot be saved: ${cause.message}`, { cause })
    })
    return listed
  }

  async keep(names: string[]): Promise<void> {
    await this.#init.node.notify({ type: 'files', names })
  }

  async received(from: string, message: SnapshotMessage): Promise<void> {
    const { id, isApplied } = message
    if (!isApplied) {
      this.#remember(message)
      await this.#messages(() => this.#accept(message))
      return this.#init.peers.send(from, { type: 'snapshot', id, isApplied: true })
    }
    if (id === this.#unconfirmed.id) this.#unconfirmed.trainers.delete(from)
    this.#wake()
  }

  #remember(message: SnapshotMessage): void {
    const isNew = message.contents !== undefined && message.id > (this.#announced.at(-1)?.id ?? '')
    if (isNew) this.#announced = [...this.#announced, message].slice(-REPEATED_ANNOUNCEMENTS)
  }

  get #isCopying(): boolean {
    return this.#background.activeCount + this.#background.pendingCount > 0
  }

  /** Resolves when the script can no longer read a version from before a snapshot. */
  async #accept({ id, contents }: SnapshotMessage): Promise<void> {
    if (contents !== undefined && (id <= this.#working.snapshot.id || id <= this.#expected)) return
    const isNext = contents !== undefined && (contents.after <= this.#working.snapshot.id || contents.after === this.#expected)
    if (!isNext || !(contents.isLarge || this.#isCopying)) return await this.#catchUp(id)
    await this.#working.expect({ ...contents, id }).catch(this.#warnOfMissing)
    this.#expected = id
    // A copy is skipped if a later snapshot has come before its turn. The files that do not arrive are named in any case.
    this.#background(() => (id === this.#expected ? this.#working.receive(id) : undefined)).catch(error => {
      if (!(error instanceof NotFoundError)) this.#warnOfMissing(error)
    })
  }

  async #catchUp(id?: string): Promise<void> {
    await this.#working.update(id).catch(this.#warnOfMissing)
    if (id === undefined && this.#expected > this.#working.snapshot.id) await this.#background(() => {})
  }

  /** Tells the other trainers of a snapshot, and waits for the answers of those in a synchronous job's generation. */
  async #announce(message: SnapshotMessage): Promise<void> {
    const { peers } = this.#init
    const trainers = new Set(Object.keys(peers.transports()))
    this.#remember(message)
    this.#unconfirmed = { id: message.id, trainers }
    for (const trainer of trainers) peers.send(trainer, message)
    const generation = this.#init.generation()
    if (generation === undefined) return
    const isMissing = ({ trainer }: { trainer: string }) => trainers.has(trainer) && peers.channel(trainer) !== undefined
    const wake = () => this.#wake()
    generation.signal.addEventListener('abort', wake)
    while (!generation.signal.aborted && generation.whole.members.some(isMissing)) {
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
    generation.signal.removeEventListener('abort', wake)
  }

  #take(options: { isSettled?: boolean; omit?: string[] } = {}): Promise<Difference | undefined> {
    return this.#working.take({ generation: this.#init.generation()?.record.generation ?? 0, ...options })
  }

  async #saveAndReplicate(options?: { isSettled: boolean; omit: string[] }): Promise<void> {
    if ((await this.#take(options)) !== undefined || this.#mayBeUncopied) await this.#working.replicate()
  }

  readonly #warnOfMissing = (error: Error) => this.#warn(`the script's latest files are missing on ${this.#init.node.peer}`, error)
  readonly #warnOfUnsaved = (error: Error) => this.#warn(`the script's latest files on ${this.#init.node.peer} are not saved`, error)

  #warn(what: string, error: NodeJS.ErrnoException): undefined {
    const problem = `${what} ${error.code ?? error.name}`
    if (problem !== this.#problem) this.#init.log('warn', [`${what}: ${error.message}`])
    this.#problem = problem
  }
}
