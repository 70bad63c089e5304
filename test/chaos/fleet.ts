// One `mesh join` process on each host of a testbed.
import { type ChildProcess, execFileSync } from 'node:child_process'
import { copyFileSync, existsSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { ControlClient } from '../../cli/control/client.ts'
import { STATE_FILE } from '../../mesh/state/index.ts'
import type { Host } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'
import type { Testbed } from './testbed.ts'

export const LAUNCHER = fileURLToPath(new URL('../../cli/launcher.mjs', import.meta.url))
const PRELOAD = new URL('./conditions.mjs', import.meta.url)
const DISK_MEGABYTES = 64
/** The number of hosts whose addresses every node is given. */
const SEED_HOSTS = 3
/** The limit for everything that must happen eventually. Only a hang should reach it. */
export const TIMEOUT_MS = 180_000

/** The settings that conditions.mjs applies. */
interface Conditions {
  clockOffsetMs: number
  /** The time that the simulated device needs for one sample. */
  sampleMs: number
  /** The chance that a stream ends when it is used. */
  closeProbability: number
}

/** The node of one host. It stands for the node's replacements too. */
export class FleetNode {
  readonly host: Host
  readonly disk: string
  readonly stateDir: string
  readonly client: ControlClient
  /** Whether a fault is being applied to it. The run observes the job through other nodes. */
  faulty = false
  /** How often its folder has been replaced with an old copy. */
  restores = 0
  readonly #testbed: Testbed
  readonly #conditionsFile: string
  readonly #conditions: Conditions = { clockOffsetMs: 0, sampleMs: 0, closeProbability: 0 }
  #flags = (): string[] => []
  #process: ChildProcess | undefined

  constructor(testbed: Testbed, name: string) {
    this.#testbed = testbed
    this.disk = testbed.addDisk(name, DISK_MEGABYTES)
    this.host = testbed.addHost(name)
    this.stateDir = join(this.disk, 'node')
    this.#conditionsFile = join(testbed.scratch, `${name}.json`)
    this.client = new ControlClient(join(this.stateDir, 'control.sock'))
    testbed.diagnostics.set(`${name}-status.json`, signal => this.client.status({ signal }))
  }

  setConditions(conditions: Partial<Conditions>): void {
    writeFileSync(`${this.#conditionsFile}.new`, JSON.stringify(Object.assign(this.#conditions, conditions)))
    renameSync(`${this.#conditionsFile}.new`, this.#conditionsFile)
  }

  /** Starts the node, by default with its previous flags, and waits until it answers. The run fails if it ends by itself. */
  async start(flags = this.#flags): Promise<void> {
    const { name, address } = this.host
    this.#flags = flags
    const own = ['--state-dir', this.stateDir, '--listen', `/ip4/${address}/tcp/4001`]
    const env = { NODE_OPTIONS: `--import=${PRELOAD}`, GRADMESH_TEST_CONDITIONS: this.#conditionsFile, GRADMESH_INVITE: '' }
    const child = this.#testbed.spawn(this.host, [process.execPath, LAUNCHER, 'join', '--allow-data', ...own, ...flags()], env)
    this.#process = child
    child.once('exit', (code, signal) => {
      if (this.#process === child) this.#testbed.fail(new Error(`the node on ${name} ended by itself with ${signal ?? code}`))
    })
    // The control socket refuses connections until the node has started.
    await until(`the node on ${name} to start`, () => this.client.ping().catch(() => undefined), TIMEOUT_MS)
  }

  /** Kills the node, its trainers and its actors' processes. */
  async kill(): Promise<void> {
    await this.#end(() => this.host.signal('SIGKILL'))
  }

  /** Cuts the power of the node's host. */
  async powerOff(): Promise<void> {
    await this.#end(() => this.host.powerOff())
  }

  /** Kills the node, and starts one with a new identity in its place. */
  async replace(): Promise<void> {
    this.faulty = true
    await this.kill()
    this.erase()
    await this.start()
    this.faulty = false
  }

  /** Sends SIGTERM to the node, which must then exit with 0. */
  async terminate(): Promise<void> {
    const status = await this.#end(child => child.kill('SIGTERM'))
    if (status !== 0) throw new Error(`the node on ${this.host.name} ended with ${status} after SIGTERM, and not with 0`)
  }

  /** Copies the state folder of the running node at one moment, and returns the copy. */
  copyFolder(): string {
    const copy = join(this.#testbed.scratch, `${this.host.name}-copy`)
    this.host.signal('SIGSTOP')
    try {
      execFileSync('cp', ['-a', this.stateDir, copy])
    } finally {
      this.host.signal('SIGCONT')
    }
    return copy
  }

  /**
   * Replaces the state folder of the stopped node with a copy.
   *
   * @param inPlace - keep the database's file and replace its content, as a disk snapshot does. Only other nodes can then notice.
   */
  restoreFolder(copy: string, inPlace: boolean): void {
    if (inPlace) {
      copyFileSync(join(copy, STATE_FILE), join(this.stateDir, STATE_FILE))
      rmSync(join(copy, STATE_FILE))
    }
    for (const name of readdirSync(this.stateDir)) {
      if (!inPlace || name !== STATE_FILE) rmSync(join(this.stateDir, name), { recursive: true, maxRetries: 10 })
    }
    execFileSync('cp', ['-a', `${copy}/.`, this.stateDir])
    rmSync(copy, { recursive: true })
    this.restores++
  }

  /** Returns how often the host's nodes have logged a message. */
  timesLogged(message: string): number {
    return readFileSync(join(this.#testbed.out, `${this.host.name}.log`), 'utf8').split(message).length - 1
  }

  /** Returns the first lines of the errors that nothing has handled in the host's nodes and trainers. */
  unhandledErrors(): string[] {
    const log = `${this.#conditionsFile}.closings`
    return (existsSync(log) && readFileSync(log, 'utf8').match(/^unhandled.*(\n +at .*){0,4}/gm)) || []
  }

  /** Deletes the state folder, so that the next start creates a node with a new identity. */
  erase(): void {
    rmSync(this.stateDir, { recursive: true, maxRetries: 10 })
  }

  async #end(signal: (child: ChildProcess) => void): Promise<number | string> {
    const child = this.#process!
    this.#process = undefined
    signal(child)
    return await until(`the node on ${this.host.name} to end`, () => child.exitCode ?? child.signalCode ?? undefined, TIMEOUT_MS)
  }
}

export class Fleet {
  readonly nodes: FleetNode[]
  readonly #key: string

  constructor(testbed: Testbed, count: number, sampleMs: number) {
    this.#key = join(testbed.scratch, 'mesh.key')
    execFileSync(process.execPath, [LAUNCHER, 'key', 'new', this.#key])
    this.nodes = Array.from({ length: count }, (_, i) => new FleetNode(testbed, `host${i + 1}`))
    this.setSampleTime(sampleMs)
  }

  setSampleTime(sampleMs: number): void {
    for (const node of this.nodes) node.setConditions({ sampleMs })
  }

  /** Starts all nodes at once. */
  async start(moreFlags: string[] = []): Promise<void> {
    // Shared memory would let gradients bypass the network and its faults.
    const flags = ['--key', this.#key, '--cpus', '1', '--fabric', 'stream', '--no-mdns', ...moreFlags]
    const seeds = this.nodes.slice(0, SEED_HOSTS)
    const peers = (node: FleetNode) => seeds.filter(seed => seed !== node).flatMap(seed => ['--peer', `/ip4/${seed.host.address}/tcp/4001`])
    await Promise.all(this.nodes.map(node => node.start(() => [...flags, ...peers(node)])))
  }

  /** Waits until every node sees all nodes alive, with their devices. */
  async converged(): Promise<void> {
    for (const { host, client } of this.nodes) {
      const seesAll = async () => {
        const { members } = await client.status({ signal: AbortSignal.timeout(TIMEOUT_MS) })
        return members.filter(member => member.state === 'alive' && member.devices.length > 0).length === this.nodes.length
      }
      await until(`${host.name} to see ${this.nodes.length} live nodes`, seesAll, TIMEOUT_MS)
    }
  }

  /** Returns the client of a node that has no fault at the moment. */
  get client(): ControlClient {
    return this.nodes.find(node => !node.faulty)!.client
  }
}
