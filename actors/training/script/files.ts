/** Keeps the files of an attached script on all of its trainers. python/gradmesh_engine/script/files.py asks for the snapshots. */
import { mkdir, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { linkOrCopy } from '../../../disk/index.ts'
import { type Log, listFolder, openPrivateFolder, PROJECT_FILE, withLocalPaths } from '../../projects/index.ts'
import { named, WorkingFolder } from '../../snapshots/index.ts'
import type { ScriptFolders } from '../engines/engine.ts'
import { codeFileName } from '../engines/pytorch/names.ts'
import { unpackSource } from '../engines/pytorch/source.ts'
import type { JobRecord } from '../job/records.ts'
import type { Generation } from '../trainer/loops/generations-core.ts'
import type { SnapshotMessage } from '../trainer/network/messages.ts'
import type { NodeClient } from '../trainer/network/node-client.ts'
import type { Peers } from '../trainer/network/peers.ts'
import { OUTPUT_FILE } from './description.ts'

/** Clients of release 0.3.0 download the files of `job.output_dir` one by one, and a node can offer only so many. */
const MAX_LISTED_FILES = 48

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
  readonly mirror: string | undefined
  readonly outputDir: string
  readonly args: string[]
  readonly #init: ScriptFilesInit
  /** It is absent in a job that release 0.3.0 has submitted, because that release's nodes refuse snapshots. */
  #working: WorkingFolder | undefined
  /** The newest snapshot that each trainer has confirmed. */
  readonly #confirmed = new Map<string, string>()
  #wake = () => {}
  #problem = ''

  private constructor(init: ScriptFilesInit, cwd: string, origin: string, mirror?: string) {
    const { record, folder, node, peers } = init
    this.#init = init
    this.cwd = cwd
    this.mirror = mirror
    this.outputDir = join(folder, `.output-${node.slot.slice(node.peer.length + 1).replace(/\W/g, '-')}`)
    this.args = withLocalPaths(record.spec.scriptArgs!, { origin, cwd }, record.upload?.folder)
    peers.on('change', () => this.#wake())
  }

  /** Unpacks the script's project, and adds the files that the job has written so far. */
  static async open(init: ScriptFilesInit): Promise<ScriptFiles> {
    const { record, folder, node, log } = init
    const code = join(folder, 'model', codeFileName(record.spec.model))
    const { source, cwd: usual, origin } = await unpackSource(code, undefined, record.upload?.folder)
    const { cwd, mirror } = record.spec.privateFolder && usual !== source ? await openPrivateFolder(usual, folder) : { cwd: usual }
    const files = new ScriptFiles(init, cwd, origin, mirror)
    if (record.script === undefined) return files
    const project = join(folder, 'model', PROJECT_FILE)
    const folders = { source, cwd, output: files.outputDir, folder, project }
    files.#working = await WorkingFolder.open({ ...folders, since: record.submitted, node: node.peer, store: node, log })
    await files.update()
    return files
  }

  get journal(): string | undefined {
    return this.#working?.journal
  }

  /** Adds the files that another trainer has saved. @param id - @default the newest snapshot */
  async update(id?: string): Promise<void> {
    await this.#working?.update(id).catch(error => this.#warn(`the script's latest files are missing on ${this.#init.node.peer}`, error))
  }

  /** Saves what the script has written, and waits until the other trainers of a synchronous job have it. A failure is only a warning. */
  async save(): Promise<void> {
    const { peers } = this.#init
    const id = await this.saveAlone()
    if (id === undefined) return
    const others = Object.keys(peers.transports())
    for (const trainer of others) peers.send(trainer, { type: 'snapshot', id, isApplied: false })
    const generation = this.#init.generation()
    if (generation === undefined) return
    const isMissing = (trainer: string) => peers.channel(trainer) !== undefined && (this.#confirmed.get(trainer) ?? '') < id
    const members = generation.whole.members.map(member => member.trainer).filter(trainer => others.includes(trainer))
    const wake = () => this.#wake()
    generation.signal.addEventListener('abort', wake)
    while (!generation.signal.aborted && members.some(isMissing)) {
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
    generation.signal.removeEventListener('abort', wake)
  }

  /** Like {@link save}, but it does not tell the other trainers. @returns the id of the snapshot, if it has taken one */
  async saveAlone(): Promise<string | undefined> {
    return await this.#save({}).catch(error => this.#warn(`the script's latest files on ${this.#init.node.peer} are not saved`, error))
  }

  async finish(): Promise<string[]> {
    const { folder, node, log } = this.#init
    const entries = await listFolder(this.outputDir, undefined, Number.POSITIVE_INFINITY)
    const names = entries.flatMap(({ path, type }) => (type === 'file' ? `output/${path}` : []))
    const listed = names.filter(name => OUTPUT_FILE.test(name)).slice(0, MAX_LISTED_FILES)
    await rm(join(folder, 'output'), { recursive: true, force: true })
    for (const name of listed) {
      await mkdir(dirname(join(folder, name)), { recursive: true })
      await linkOrCopy(join(this.outputDir, name.slice('output/'.length)), join(folder, name))
    }
    const others = names.filter(name => !listed.includes(name))
    if (this.#working === undefined && others.length > 0)
      log('warn', [`${named(others)} will stay in ${this.outputDir} on ${node.peer}, because release 0.3.0 has submitted the job`])
    await this.#save({ isSettled: true, omit: listed }).catch(cause => {
      throw new InvalidParametersError(`the script's files in ${this.cwd} on ${node.peer} cannot be saved: ${cause.message}`, { cause })
    })
    return listed
  }

  async keep(names: string[]): Promise<void> {
    await this.#init.node.notify({ type: 'files', names })
  }

  async received(from: string, { id, isApplied }: SnapshotMessage): Promise<void> {
    if (!isApplied) {
      await this.update(id)
      return this.#init.peers.send(from, { type: 'snapshot', id, isApplied: true })
    }
    this.#confirmed.set(from, id)
    this.#wake()
  }

  async #save(options: { isSettled?: boolean; omit?: string[] }): Promise<string | undefined> {
    return await this.#working?.save({ generation: this.#init.generation()?.record.generation ?? 0, ...options })
  }

  #warn(what: string, error: NodeJS.ErrnoException): undefined {
    const problem = `${what} ${error.code ?? error.name}`
    if (problem !== this.#problem) this.#init.log('warn', [`${what}: ${error.message}`])
    this.#problem = problem
  }
}
