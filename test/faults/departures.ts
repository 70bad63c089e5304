// A mesh of hosts in network namespaces, with the steps that the tests of departing nodes share.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Test } from 'tap'
import type { JobSpec, JobStatus } from '../../training/index.ts'
import { type Host, Network } from '../hosts/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, type ClusterNode, ended, spec, until } from '../processes/cluster.ts'

const COUNTER = `
import { actor } from 'gradmesh'
const state = { '~standard': { version: 1, vendor: 'test', validate: value => ({ value: { n: value.n ?? 0 } }) } }
export const Counter = actor('counter', { state, calls: { add: ({ state }) => ++state.n, get: ({ state }) => state.n } })
`

/** A job that is cheap to train and outlasts any test. */
export function longJob(overrides: Partial<JobSpec> = {}): JobSpec {
  return spec({ data: 'digits?train=1000&test=8', epochs: 1_000_000, ...overrides })
}

export class Hosts {
  readonly cluster: Cluster
  readonly network: Network
  readonly #hosts = new Map<string, Host>()

  private constructor(cluster: Cluster, network: Network) {
    this.cluster = cluster
    this.network = network
  }

  static async create(t: Test): Promise<Hosts> {
    return new Hosts(await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS }), new Network(t, { sharedDisk: true }))
  }

  host(name: string): Host {
    const host = this.#hosts.get(name) ?? this.network.addHost(name)
    this.#hosts.set(name, host)
    return host
  }

  /** Starts the node of a host, or restarts it. */
  start(name: string): Promise<ClusterNode> {
    return this.cluster.join(name, [], this.host(name))
  }

  /** Runs the `mesh` command against a node and returns when it has ended. */
  async mesh(node: ClusterNode, ...args: string[]): Promise<{ code: number | null; output: string }> {
    const { child, output } = this.cluster.command([...args, '--node', join(this.cluster.folder, node.name)])
    await new Promise(resolve => child.once('close', resolve))
    return { code: child.exitCode, output: output() }
  }

  /** Deploys the actor `counter`, whose calls are `add` and `get`. */
  async deployCounter(node: ClusterNode): Promise<void> {
    const path = join(this.cluster.folder, 'counter.mjs')
    await writeFile(path, COUNTER)
    const { code, output } = await this.mesh(node, 'deploy', path)
    if (code !== 0) throw new Error(output)
  }
}

/** Stops a node as a service manager or a cloud provider would, and returns what it logged while it stopped. */
export async function terminate(node: ClusterNode): Promise<string> {
  const before = node.output().length
  node.process.kill('SIGTERM')
  await ended(node.process)
  if (node.process.exitCode !== 0) throw new Error(`${node.name} ended with ${node.process.exitCode}: ${node.output()}`)
  return node.output().slice(before)
}

export function counter(node: ClusterNode, key: string, method: 'add' | 'get'): Promise<unknown> {
  return node.client.actors.call(`counter/${key}`, method, null, { deadline: 30_000 })
}

export async function jobReaches(node: ClusterNode, job: string, what: string, test: (status: JobStatus) => boolean): Promise<JobStatus> {
  let last: JobStatus | undefined
  try {
    return await until(what, async () => {
      last = await node.client.job(job)
      return test(last) ? last : undefined
    })
  } catch (error) {
    throw new Error(
      `${(error as Error).message}; the job is ${JSON.stringify({ ...last, spec: undefined })}\n${node.output().slice(-3000)}`
    )
  }
}

/** Waits until exactly these nodes train a job and it makes progress. */
export async function trainsOn(nodes: ClusterNode[], job: string): Promise<JobStatus> {
  const what = `job ${job} to train on ${nodes.map(node => node.name).join(', ')}`
  const isThere = ({ state, members }: JobStatus): boolean =>
    state === 'running' && members.length === nodes.length && nodes.every(node => members.some(m => m.peer === node.peer))
  const { step } = await jobReaches(nodes[0]!, job, what, isThere)
  return await jobReaches(nodes[0]!, job, what, status => isThere(status) && status.step > step)
}
