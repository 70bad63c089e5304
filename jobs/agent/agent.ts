import { dirname, join } from 'node:path'
import { repeat } from '../../common/index.ts'
import { overload } from '../../mesh/index.ts'
import { requiredBy, supports } from '../compatibility.ts'
import { Environments } from '../environments/environments.ts'
import { serveFollow } from '../events/follow.ts'
import { serveOutput } from '../events/whole-output.ts'
import { forgetOrphanedRegisters } from '../files/cleanup.ts'
import { Files } from '../files/file-exchange.ts'
import { jobActor } from '../job-actor.ts'
import { Drains } from '../queue/drains.ts'
import { JobQueue } from '../queue/job-queue.ts'
import { Resources } from '../resources.ts'
import { Retention } from '../retention/retention.ts'
import { SpareCopies } from '../retention/spare-copies.ts'
import { Copies } from '../shared/copies.ts'
import { SharedFiles } from '../shared/shared-files.ts'
import { ShareSubmitter, type SharingSettings } from '../shared/submission.ts'
import { ContentStore } from '../store/content-store.ts'
import { UsageByPerson } from '../usage/usage.ts'
import { Branches } from './branches/branches.ts'
import { JobCompletion } from './completion.ts'
import { coordinatorActor, hostCoordinators } from './coordinator-host.ts'
import { Deliveries } from './deliveries.ts'
import { needsCopy } from './drain-status.ts'
import { JobDirectory } from './job-directory.ts'
import { handOverLastCopies, keepLastCopies } from './leaving/last-copies.ts'
import type { AgentContext, LocalJob } from './local-job.ts'
import { LocalWorkers } from './local-workers.ts'
import { nodeActor } from './node-actor.ts'
import { askIfStays } from './saving.ts'
import { shutDown } from './shutdown.ts'
import { vouchForSenders } from './suspects.ts'
import { JobVoters } from './voters.ts'

const DRAINS_INTERVAL_MS = 10_000

export interface AgentInit extends Omit<AgentContext, 'jobs' | 'stopping' | 'closed'>, SharingSettings {
  /** The multiaddrs at which other nodes reach this machine. */
  announce?: string[]
  /** @default the node installs no Python packages */
  environments?: Environments
  /** The first and last port on which to accept the data connections of files. @default any free port */
  filePorts?: readonly [number, number] | undefined
}

export interface AgentComponents extends AgentContext, Pick<SharingSettings, 'isEmbedded'> {
  environments: Environments
  store: ContentStore
  files: Files
  deliveries: Deliveries
  sharedFiles: SharedFiles
  shareSubmitter: ShareSubmitter
  workers: LocalWorkers
  completion: JobCompletion
  voters: JobVoters
  branches: Branches
  directory: JobDirectory
  queue: JobQueue
  drains: Drains
  usage: UsageByPerson
  retention: Retention
  resources: Resources
}

/** Does one node's part of all jobs. It creates, starts and stops the components that run workers, vote, and host coordinators. */
export class NodeAgent {
  readonly components: AgentComponents
  readonly #stopping = new AbortController()
  readonly #closed = new AbortController()
  #subscriptions: (() => void)[] = []

  constructor(init: AgentInit) {
    const context = { ...init, jobs: new Map<string, LocalJob>(), stopping: this.#stopping.signal, closed: this.#closed.signal }
    const store = new ContentStore({ ...context, folder: join(dirname(init.folder), 'partial'), ports: init.filePorts })
    const files = new Files({ ...context, store })
    const deliveries = new Deliveries({ ...context, files })
    const completion = new JobCompletion(context)
    const drains = new Drains(context)
    const queue = new JobQueue({ ...context, completion, drains })
    const copies = new Copies({ ...context, store })
    const sharing = { ...context, store, copies, queue }
    const [sharedFiles, shareSubmitter] = [new SharedFiles(sharing), new ShareSubmitter(sharing)]
    const workers = new LocalWorkers({ ...context, queue, deliveries, files, sharedFiles })
    const voters = new JobVoters({ ...context, files, workers })
    const [usage, retention] = [new UsageByPerson(context), new Retention({ ...context, files, copies })]
    const resources = new Resources(context)
    const directory = new JobDirectory({ ...context, completion, files, sharedFiles, queue, workers, retention, usage })
    this.components = {
      ...context,
      environments: init.environments ?? new Environments(),
      resources,
      store,
      files,
      deliveries,
      sharedFiles,
      shareSubmitter,
      workers,
      completion,
      voters,
      branches: new Branches({ ...context, files, workers, voters, completion, directory, retention }),
      directory,
      queue,
      drains,
      usage,
      retention
    }
  }

  /** Registers the actors and protocols. Call it before the node accepts connections. */
  start(): void {
    const node = this.components
    const { mesh, runtime, jobs } = node
    const coordinator = coordinatorActor({ ...node, timeoutClock: overload.clock() })
    // In a partition, a job's actor may be on a node that cannot run the job. That node too must find the job's coordinator.
    const eligible = (id: string, peer: string) => supports(mesh, peer, jobs.has(id) ? jobs.get(id)?.record.requires : requiredBy(mesh, id))
    for (const type of [coordinator, jobActor(mesh, runtime)]) runtime.register(type, { everywhere: true, eligible })
    for (const type of [nodeActor(node), ...node.kinds.map(kind => kind.worker)]) runtime.register(type, { everywhere: true })
    const spareCopies = new SpareCopies({
      ...node,
      isProtected: job => node.retention.reasonsToKeep(job).length > 0,
      stays: async peer => node.drains.get(peer) === undefined && (await askIfStays(runtime, peer))
    })
    // The directory comes first, because the others look at the jobs that it has found.
    this.#subscriptions = [
      ...node.directory.start(),
      node.queue.start(),
      node.drains.start(),
      repeat(node.clock, DRAINS_INTERVAL_MS, () => {
        this.#maintainDrains().catch(error => node.logger.warn(`cannot keep up the drains of nodes: ${error.message}`))
      }),
      ...node.usage.start(),
      node.retention.start(),
      node.environments.start(node),
      ...node.deliveries.start(),
      node.resources.start(),
      node.sharedFiles.start(),
      ...node.voters.start(),
      ...node.branches.start(),
      ...node.store.start(),
      ...spareCopies.start(),
      ...node.files.start(),
      ...hostCoordinators(node, coordinator),
      forgetOrphanedRegisters(mesh.agreement, id => jobs.has(id), node.clock),
      vouchForSenders(node),
      ...keepLastCopies(node),
      serveFollow(node),
      serveOutput(node)
    ]
  }

  async #maintainDrains(): Promise<void> {
    const node = this.components
    node.drains.maintain()
    if (node.drains.get(node.mesh.peer) === undefined) return
    // Nodes copy files when they are announced, so a node that joined later needs another announcement.
    for (const job of node.jobs.values()) if (needsCopy(node, job, node.mesh.peer)) await node.files.offer(job, [])
  }

  /** Saves this node's jobs and hands over its votes. Call it before {@link close}. */
  async shutDown({ leave, handOver }: { leave: boolean; handOver?: boolean }): Promise<void> {
    this.#stopping.abort()
    await shutDown(this.components, leave)
    const { mesh, logger } = this.components
    if (handOver && mesh.alive().length > 1) for (const problem of await handOverLastCopies(this.components)) logger.warn(problem)
  }

  async close(): Promise<void> {
    const { runtime, jobs, deliveries } = this.components
    this.#stopping.abort()
    this.#closed.abort()
    for (const unsubscribe of this.#subscriptions) unsubscribe()
    for (const job of jobs.values()) job.coordinator?.end()
    await runtime.close()
    // An embedded node deletes its folder next.
    await deliveries.settle()
    for (const job of jobs.values()) await job.journal.close()
  }
}
