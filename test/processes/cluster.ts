import { type ChildProcess, spawn } from 'node:child_process'
import { renameSync, writeFileSync } from 'node:fs'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { ControlClient } from '../../cli/control/client.ts'
import type { JobEvent, NodeService, NodeStatus } from '../../node/service-types.ts'
import type { JobSpec } from '../../training/index.ts'
import { defaults } from './defaults.ts'

const launcher = new URL('../../cli/launcher.mjs', import.meta.url).pathname
/** The timeout of every wait, in milliseconds. It is far more than a busy machine needs, so that only a hang reaches it. */
const TIMEOUT_MS = 90_000
/** The value of NODE_OPTIONS with which every batch takes at least 20 ms. slow-device.mjs explains why tests want that. */
export const SLOW_DEVICE = `--import=${new URL('./slow-device.mjs', import.meta.url)}`
const BATCH_TIME_MS = 20
/** The batch time of a job that only has to be running. Each step costs CPU time in every trainer and node, however small the model is. */
export const BACKGROUND_BATCH_TIME_MS = 100
const MIN_POLL_INTERVAL_MS = 25
const MAX_POLL_INTERVAL_MS = 250

/** The line that a node prints with `--json` once it has started. */
interface Joined {
  peer: string
  mesh: string
  invite: string | null
  addresses: string[]
}

/** A place where a node can run. */
export interface Machine {
  /** The IPv4 address that the node listens on. */
  address: string
  /** The command prefix that runs a program there. */
  enter: string[]
  env?: Record<string, string>
  /** The launcher of another release that is installed there. */
  launcher?: string
}

/** A node in a process of its own. */
export interface ClusterNode {
  name: string
  peer: string
  invite: string
  client: ControlClient
  process: ChildProcess
  /** Everything it printed. */
  output(): string
  /** Kills the process immediately, as a power cut would. */
  kill(): Promise<void>
}

/** Real nodes on the loopback interface for the length of a test. */
export class Cluster {
  readonly folder: string
  readonly nodes: ClusterNode[] = []
  readonly #running = new Set<ChildProcess>()
  readonly #fullSpeed: boolean
  readonly #batchTimeFile: string

  private constructor(folder: string, fullSpeed: boolean) {
    this.folder = folder
    this.#fullSpeed = fullSpeed
    this.#batchTimeFile = join(folder, '.batch-time')
  }

  /** Each batch takes at least `batchMs`, unless `fullSpeed` is set. Set it if the test only waits for jobs of many steps to finish. */
  static async create(
    t: { teardown(close: () => Promise<void>): void },
    { fullSpeed = false, batchMs = BATCH_TIME_MS } = {}
  ): Promise<Cluster> {
    const cluster = new Cluster(await mkdtemp(join(tmpdir(), 'gradmesh-cluster-')), fullSpeed)
    t.teardown(() => cluster.close())
    cluster.setBatchTime(batchMs)
    return cluster
  }

  /** Sets the least time that a batch takes, also for the jobs that are running. */
  setBatchTime(ms = BATCH_TIME_MS): void {
    writeFileSync(`${this.#batchTimeFile}.new`, String(ms))
    renameSync(`${this.#batchTimeFile}.new`, this.#batchTimeFile)
  }

  /** Kills a node and starts a new one. The watched job runs slowly until a new trainer has joined it, and then at the default speed. */
  async replace(victim: ClusterNode, name: string, watch: Watch, flags: string[] = []): Promise<ClusterNode> {
    const trainers = () => watch.events.flatMap(e => (e.type === 'generation' ? e.members : e.type === 'metrics' ? [e.trainer] : []))
    const before = new Set(trainers())
    await victim.kill()
    this.setBatchTime(BACKGROUND_BATCH_TIME_MS)
    try {
      const node = await this.join(name, flags)
      await until(`the trainer of ${name} to join the job`, () => trainers().some(trainer => !before.has(trainer)))
      return node
    } finally {
      this.setBatchTime()
    }
  }

  /**
   * Starts a node with one CPU slot, unless `flags` ask for GPUs. A new node joins with an invite from a running one; a restarted node
   * uses its saved membership.
   *
   * @param machine - where the node runs, such as a host of a test network; the default is the loopback interface
   */
  async join(name: string, flags: string[] = [], machine: Machine = { address: '127.0.0.1', enter: [] }): Promise<ClusterNode> {
    const stateDir = join(this.folder, name)
    const host = this.nodes.find(n => n.process?.exitCode === null && n.process.signalCode === null)
    const invited =
      host === undefined || this.nodes.some(n => n.name === name) ? [] : ['--invite', await host.client.invite({ ttl: 600_000 })]
    const before = this.nodes.findIndex(n => n.name === name)
    const place = before >= 0 ? before : this.nodes.length
    // This reserves the node's place while other nodes start concurrently.
    this.nodes[place] ??= { name } as ClusterNode
    const slots = flags.includes('--gpus') ? [] : ['--cpus', '1']
    const own = ['--json', '--state-dir', stateDir, ...slots, '--listen', `/ip4/${machine.address}/tcp/0`]
    const { child, output } = this.command(['join', ...own, ...invited, ...flags], machine.env, machine.enter, machine.launcher)
    const joined = await until(`${name} to join`, () => {
      if (child.exitCode !== null) throw new Error(`${name} ended with ${child.exitCode}: ${output()}`)
      return jsonLines(output()).find(e => e.type === 'joined') as Joined | undefined
    })
    const node: ClusterNode = {
      name,
      peer: joined.peer,
      invite: joined.invite ?? '',
      client: new ControlClient(join(stateDir, 'control.sock')),
      process: child,
      output,
      kill: async () => {
        child.kill('SIGKILL')
        await ended(child)
      }
    }
    this.nodes.splice(place, 1, node)
    return node
  }

  /** Waits until every live node sees `count` live members. */
  async members(count: number): Promise<void> {
    const running = this.nodes.filter(n => n.process.exitCode === null && n.process.signalCode === null)
    for (const { name, client } of running) {
      await until(`${name} to see ${count} members`, async () => {
        const { members } = await client.status()
        return members.filter(m => m.state === 'alive' && m.devices.length > 0).length === count || undefined
      })
    }
  }

  /** Runs the `mesh` command. @param through - a command that runs it, such as one that enters a network namespace */
  command(
    args: string[],
    env: Record<string, string> = {},
    through: string[] = [],
    mesh = launcher
  ): { child: ChildProcess; output(): string } {
    const [program, ...rest] = [...through, process.execPath, mesh, ...args]
    const inherited = this.#fullSpeed
      ? process.env
      : {
          ...process.env,
          NODE_OPTIONS: `${process.env['NODE_OPTIONS'] ?? ''} ${SLOW_DEVICE}`,
          GRADMESH_TEST_BATCH_TIME_FILE: this.#batchTimeFile
        }
    const child = spawn(program!, rest, {
      stdio: ['ignore', 'pipe', 'pipe'],
      // A spare process would take seconds of a core after each job.
      env: { ...inherited, GRADMESH_WARM_START: 'false', NO_COLOR: '1', XDG_STATE_HOME: this.folder, GRADMESH_INVITE: '', ...env }
    })
    let text = ''
    child.stdout.on('data', chunk => {
      text += chunk
    })
    child.stderr.on('data', chunk => {
      text += chunk
    })
    this.#running.add(child)
    child.once('close', () => this.#running.delete(child))
    return { child, output: () => text }
  }

  async close(): Promise<void> {
    const running = [...this.#running]
    for (const child of running) child.kill('SIGKILL')
    await Promise.all(running.map(ended))
    await rm(this.folder, { recursive: true, force: true, maxRetries: 10 })
  }
}

/** Returns a job that trains a small model on all trainers. */
export function spec(overrides: Partial<JobSpec> = {}): JobSpec {
  const small = { model: 'mlp?hidden=16', data: 'digits?train=2000&test=100', batch: 8 }
  // With batches this small, LeNet diverges at the default learning rate, and that fails the job.
  return { ...defaults, ...small, lr: 0.002, trainers: 'all', epochs: 2, logEvery: 5, ...overrides }
}

/** Collects a job's events as one node reports them. */
export class Watch {
  readonly events: JobEvent[] = []
  readonly over: Promise<void>

  constructor(client: Pick<NodeService, 'follow'>, job: string) {
    this.over = (async () => {
      for await (const event of client.follow(job)) this.events.push(event)
    })()
    this.over.catch(() => {})
  }

  /** Waits for the first event that satisfies `test`. */
  async event(what: string, test: (event: JobEvent) => boolean): Promise<JobEvent> {
    return await until(what, () => this.events.find(test))
  }

  step(): number {
    return Math.max(0, ...this.events.map(e => (e.type === 'metrics' ? e.step : 0)))
  }

  /** Returns the latest counts of committed and duplicated samples for each epoch. */
  epochs(): Map<number, { committed: number; duplicated: number }> {
    return new Map(this.events.flatMap(e => (e.type === 'epoch' ? [[e.epoch, { committed: e.committed, duplicated: e.duplicated }]] : [])))
  }

  generations(): number[] {
    return this.events.flatMap(e => (e.type === 'generation' ? [e.members.length] : []))
  }
}

export function trainersOf(status: NodeStatus, job: string): string[] {
  return status.jobs.find(j => j.job === job)?.members.map(m => m.peer) ?? []
}

/** Waits for a condition, with a timeout that only a hang reaches. */
export async function until<T>(what: string, condition: () => T | undefined | Promise<T | undefined>, timeoutMs = TIMEOUT_MS): Promise<T> {
  const started = performance.now()
  for (;;) {
    const result = condition()
    const value = await result
    if (value !== undefined && value !== false) return value as T
    const waited = performance.now() - started
    if (waited > timeoutMs) throw new Error(`waited ${timeoutMs / 1000} s in vain for ${what}`)
    // An asynchronous condition usually asks a node, which costs both processes milliseconds, so a long wait asks less often.
    const interval = result instanceof Promise ? Math.min(MAX_POLL_INTERVAL_MS, waited / 4) : 0
    await new Promise(resolve => setTimeout(resolve, Math.max(MIN_POLL_INTERVAL_MS, interval)))
  }
}

/** Returns the complete JSON lines that a command has printed so far. */
export function jsonLines(output: string): any[] {
  return output
    .split('\n')
    .slice(0, -1)
    .filter(line => line.startsWith('{'))
    .map(line => JSON.parse(line))
}

export async function ended(child: ChildProcess): Promise<void> {
  if (child.exitCode !== null || child.signalCode !== null) return
  await new Promise(resolve => child.once('close', resolve))
}
