import { join } from 'node:path'
import { AbortedError, createRng, FencedError, type Logger, MalformedError, NotFoundError, systemClock } from '../../../common/index.ts'
import type { DataFolders } from '../../../datasets/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { ActorType, Runtime } from '../../runtime/index.ts'
import { type JobRecord, jobRecord } from '../../training/job/records.ts'
import type { FabricChoice } from '../../training/service-types.ts'
import { strategyNamed } from '../../training/strategies/index.ts'
import { Trainer } from '../../training/trainer/definition.ts'
import type { BulkPorts } from '../../training/trainer/network/bulk-ports.ts'
import type { CoordinatorCalls } from '../actors.ts'
import { Coordinator, Job, Node } from '../actors.ts'
import { nodesSupporting, readJobRecord, supports } from '../compatibility.ts'
import { JobCoordinator } from '../coordinator/coordinator.ts'
import { forgetOrphanedRegisters } from '../files/cleanup.ts'
import { Files } from '../files/file-exchange.ts'
import { jobActor } from '../job-actor.ts'
import { JobQueue } from '../queue/job-queue.ts'
import { checkRecord, type GroupRecord, groupRecord, jobResultSchema, parseGenerationKey, RECORD_TTL_MS, voterReport } from '../records.ts'
import type { WorkerNotice } from '../worker.ts'
import { coordinatorActor, nodeActor } from './actors.ts'
import { warnOfBlackHoles } from './black-hole-warnings.ts'
import { ended, JobCompletion } from './completion.ts'
import { decodeOrUndefined, jobNamed, LocalJob } from './local-job.ts'
import { LEAVE_TIMEOUT_MS, LocalTrainers } from './local-trainers.ts'
import { expireJobRecords, isExpiring } from './record-expiry.ts'
import { shutDown } from './shutdown.ts'
import { JobVoters } from './voters.ts'

/** How often the node checks which jobs it should coordinate. */
const WATCH_INTERVAL_MS = 200
/** The prefix of the keys of the consensus registers that hold the generations of jobs. */
const GENERATION_KEY_PREFIX = 'job/'
/** The timeout for starting a trainer is long because its node may first have to fetch a large model. */
const START_TIMEOUT_MS = 600_000
/** The registers of this many generations before the latest one are kept for nodes that lag behind. */
const KEPT_GENERATIONS = 8
/** The node remembers this many ended jobs and keeps their folders. */
const KEPT_JOBS = 50

export interface AgentInit {
  mesh: Mesh
  runtime: Runtime
  logger: Logger
  stateDir: string
  data: DataFolders
  /** The multiaddrs at which other nodes reach this machine. */
  announce?: string[]
  bulkPorts?: BulkPorts
  fabrics?: FabricChoice[]
}

/** Does one node's part of training: it runs trainers on the node's devices, votes on generations, and hosts the coordinators of jobs. */
export class NodeAgent {
  readonly #init: AgentInit
  readonly #jobs = new Map<string, LocalJob>()
  readonly #trainers: LocalTrainers
  readonly #offs: (() => void)[] = []
  readonly #coordinatorType: ActorType<CoordinatorCalls>
  readonly #completion: JobCompletion
  readonly files: Files
  readonly queue: JobQueue
  readonly voters: JobVoters
  #closed = false
  #draining = false
  #cancelWatch: (() => void) | undefined

  constructor(init: AgentInit) {
    this.#init = init
    this.#coordinatorType = coordinatorActor(key => this.#makeCoordinator(key))
    this.files = new Files({ mesh: init.mesh, logger: init.logger, folder: join(init.stateDir, 'jobs'), job: id => this.#jobs.get(id) })
    this.#trainers = new LocalTrainers({ ...init, files: this.files })
    this.#completion = new JobCompletion(init)
    this.voters = new JobVoters({ ...init, clock: systemClock, files: this.files, learned: group => this.#learnGroup(group) })
    this.queue = new JobQueue({
      ...init,
      jobs: () => this.#jobs.values(),
      job: id => this.#jobs.get(id),
      skip: (job, reason) => this.#completion.skip(job, reason),
      conclude: (job, result) => this.#completion.conclude(job, result)
    })
  }

  /** Registers the actors and subscribes to the mesh's job records. */
  start(): void {
    const { mesh, runtime } = this.#init
    const own = { everywhere: true }
    const ofJob = { ...own, eligible: (id: string, peer: string) => supports(mesh, peer, this.#jobs.get(id)?.record.requires) }
    runtime.register(this.#coordinatorType, ofJob)
    runtime.register(
      jobActor({
        record: id => mesh.records.get('job', id)?.payload,
        announce: (id, record) => mesh.records.put('job', id, record, { ttl: RECORD_TTL_MS }),
        speaksFor: (node, id) => {
          if (runtime.owner(Coordinator.name, id) !== node)
            throw new FencedError(`${node} does not host the coordinator of job ${id}, according to this node`)
        }
      }),
      ofJob
    )
    runtime.register(
      nodeActor({
        mesh,
        files: this.files,
        trainers: this.#trainers,
        job: id => this.job(id),
        owner: id => runtime.owner(Coordinator.name, id),
        stopping: () => this.#closed || this.#draining,
        notice: (job, slot, notice) => this.#notice(job, slot, notice)
      }),
      own
    )
    runtime.register(Trainer, own)
    mesh.agreement.registerSeries(GENERATION_KEY_PREFIX)
    this.#offs.push(
      mesh.agreement.registerReporter(GENERATION_KEY_PREFIX, key => this.#report(key)),
      warnOfBlackHoles(mesh, () => this.#jobs.values()),
      forgetOrphanedRegisters(mesh.agreement, id => this.#jobs.has(id), systemClock),
      mesh.agreement.onDecided((key, decision) => this.#decided(key, decision.value)),
      mesh.records.on('job', record => isExpiring(mesh, record) || this.#learnJob(record.key, record.payload)),
      mesh.records.on('job-control', record => this.#learnControl(record.key, record.payload))
    )
    for (const record of mesh.records.list('job')) if (!isExpiring(mesh, record)) this.#learnJob(record.key, record.payload)
    for (const record of mesh.records.list('job-control')) this.#learnControl(record.key, record.payload)
    // Decisions from before this node restarted are not announced again, so they are read from its stored registers.
    for (const key of mesh.agreement.keys()) this.#decided(key, mesh.agreement.decided(key)?.value)
    this.files.start()
    this.#watch()
  }

  /** Saves this node's jobs and hands over its votes. Call it before {@link close}. */
  async shutDown({ leave }: { leave: boolean }): Promise<void> {
    this.#draining = true
    const { files, voters, jobs } = this
    await shutDown(
      { ...this.#init, clock: systemClock, completion: this.#completion, trainers: this.#trainers, files, voters, jobs },
      leave
    )
  }

  async close(): Promise<void> {
    this.#closed = true
    this.#trainers.close()
    this.queue.close()
    this.#cancelWatch?.()
    for (const off of this.#offs) off()
    this.files.close()
    for (const job of this.#jobs.values()) job.coordinator?.end()
    await this.#init.runtime.close()
    for (const job of this.#jobs.values()) await job.journal.close()
  }

  get jobs(): LocalJob[] {
    return [...this.#jobs.values()]
  }

  /** @throws NotFoundError */
  job(id: string): LocalJob {
    return this.#jobs.get(id) ?? jobNamed(this.jobs, id)
  }

  /**
   * Publishes a job to the mesh and stores it in the job's actor.
   *
   * @returns warnings for the user
   * @throws AbortedError if `signal` was aborted meanwhile; the job is then stopped, because the caller never learns its id
   */
  async submit(record: JobRecord, signal?: AbortSignal): Promise<string[]> {
    const { mesh, runtime } = this.#init
    const bytes = jobRecord.encode(record)
    try {
      mesh.records.put('job', record.job, bytes, { ttl: RECORD_TTL_MS, durable: true })
    } catch (error) {
      await this.files.abandon(record.job)
      throw error
    }
    const warnings: string[] = []
    try {
      await runtime.at(Job, record.job).call('submit', bytes, { deadline: 10_000, idempotent: true, ...(signal && { signal }) })
    } catch (error) {
      warnings.push(`until a quorum can store this job, only the nodes that are running now know it: ${(error as Error).message}`)
    }
    if (signal?.aborted !== true) return warnings
    await this.stop(record.job)
    throw new AbortedError(`the submission of job ${record.job} was cancelled`)
  }

  /** Publishes a request to stop a job. The node that hosts the job's coordinator carries it out. */
  async stop(job: string): Promise<void> {
    await this.#completion.control(`${job}/stop`, { at: Date.now() })
  }

  #learnJob(key: string, payload: Uint8Array): void {
    if (this.#closed) return
    try {
      const record = readJobRecord(key, payload)
      if (this.#jobs.has(record.job)) return
      // The mesh protects the ownership of a record by its key, so the payload must not claim another job's id.
      if (record.job !== key) throw new MalformedError(`record ${key} names job ${record.job}`)
      const job = new LocalJob(record, join(this.#init.stateDir, 'jobs'), this.#init.logger)
      this.#jobs.set(record.job, job)
      this.queue.discover(job)
      this.files.discover(job).catch(error => this.#init.logger.error(`cannot use the folder of job ${record.job}: ${error.message}`))
      for (const control of this.#init.mesh.records.list('job-control')) {
        if (control.key.startsWith(`${record.job}/`)) this.#learnControl(control.key, control.payload)
      }
      // The results of the jobs that this one depends on are needed, even if this node has already forgotten those jobs.
      for (const { job: dependency } of job.result === undefined ? (record.spec.after ?? []) : []) {
        const known = this.#init.mesh.records.get('job', dependency)
        if (known !== undefined) this.#learnJob(dependency, known.payload)
      }
    } catch (error) {
      this.#init.logger.warn(`ignoring a job record: ${(error as Error).message}`)
    }
  }

  #learnControl(key: string, payload: Uint8Array): void {
    const slash = key.lastIndexOf('/')
    const job = this.#jobs.get(key.slice(0, slash))
    if (job === undefined) return
    if (key.endsWith('/stop')) {
      job.stopping = true
      return
    }
    if (!key.endsWith('/result') || job.result !== undefined) return
    try {
      job.result = checkRecord('job result', jobResultSchema, decodeOrUndefined(payload))
    } catch (error) {
      this.#init.logger.warn(`ignoring the result of job ${job.record.job}: ${(error as Error).message}`)
      return
    }
    this.#finish(job).catch(error => this.#init.logger.error(`cannot clean up after job ${job.record.job}: ${error.message}`))
  }

  /** Cleans up after a job has ended: forgets its registers, stops its coordinator and local trainers, and closes its journal. */
  async #finish(job: LocalJob): Promise<void> {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) if (parseGenerationKey(key)?.job === job.record.job) agreement.forget(key)
    job.coordinator?.end()
    job.coordinator = undefined
    await this.#init.runtime.deactivate(Coordinator, job.record.job)
    await Promise.all([...job.trainers.keys()].map(slot => this.#trainers.dismiss(job, slot)))
    await job.journal.close()
    await this.#forgetOld()
  }

  /** Forgets ended jobs, except for the newest ones and those that an unfinished job depends on. */
  async #forgetOld(): Promise<void> {
    const jobs = this.jobs
    const awaited = new Set(jobs.flatMap(j => (j.result === undefined ? (j.record.spec.after ?? []).map(a => a.job) : [])))
    const ended = jobs.filter(j => j.result !== undefined && !awaited.has(j.record.job))
    ended.sort((a, b) => b.result!.finished - a.result!.finished)
    for (const job of ended.slice(KEPT_JOBS)) {
      this.#jobs.delete(job.record.job)
      await job.journal.flush()
      await this.files.forget(job)
      expireJobRecords(this.#init.mesh, job.record.job)
    }
  }

  /** Activates the coordinators that belong on this node and deactivates the others. Placement follows from the membership view alone. */
  #watch(): void {
    const { mesh, runtime } = this.#init
    for (const job of this.#jobs.values()) {
      const mine = job.result === undefined && runtime.owner(Coordinator.name, job.record.job) === mesh.peer
      if (mine) {
        runtime.activate(this.#coordinatorType, job.record.job)
        this.queue.maintain(job)
        if (!this.#draining) this.voters.renew(job)
        // A coordinator that has just moved here does not yet know which trainers can write a checkpoint.
        if (job.stopping && !job.ending && job.coordinator?.trainers !== undefined)
          this.#completion.stop(job).catch(error => this.#init.logger.error(`cannot stop job ${job.record.job}: ${error.message}`))
        continue
      }
      job.coordinatedElsewhere = true
      if (job.coordinator === undefined) continue
      job.coordinator.end()
      job.coordinator = undefined
      void runtime.deactivate(Coordinator, job.record.job)
    }
    if (!this.#closed) this.#cancelWatch = systemClock.setTimer(WATCH_INTERVAL_MS, () => this.#watch())
  }

  #makeCoordinator(key: string): JobCoordinator {
    const job = this.#jobs.get(key)
    if (job === undefined) throw new NotFoundError(`job ${key} is not known here yet`)
    if (job.result !== undefined) throw new NotFoundError(`job ${key} has ended (${job.result.state})`)
    job.coordinator = new JobCoordinator(job.record, strategyNamed(job.record.spec.strategy).synchronous, this.#ports(job))
    return job.coordinator
  }

  #ports(job: LocalJob): ConstructorParameters<typeof JobCoordinator>[2] {
    const { mesh, runtime, logger } = this.#init
    const node = (peer: string) => runtime.at(Node, peer, { node: peer })
    const id = job.record.job
    return {
      clock: systemClock,
      random: createRng(`${mesh.peer}/${id}`),
      logger: logger.child(`job/${id}`),
      agreement: mesh.agreement,
      alive: () => nodesSupporting(mesh, job.record.requires),
      staying: () => this.voters.staying(job.record.requires),
      left: () => this.voters.left(),
      hostName: peer => mesh.hostName(peer),
      self: mesh.peer,
      inherited: job.coordinatedElsewhere,
      share: () => this.queue.share(job),
      requeue: async (trainers, begun) => void (begun && (await this.#completion.checkpoint(job, trainers))),
      group: () => this.voters.latest(job),
      start: ({ node: peer, slot, device }) => node(peer).call('start', { job: id, slot, device }, { deadline: START_TIMEOUT_MS }),
      dismiss: ({ node: peer, slot, leaves }) => node(peer).call('dismiss', { job: id, slot, leaves }, { deadline: 2 * LEAVE_TIMEOUT_MS }),
      decided: group => this.#learnGroup(group),
      emit: event => job.add(event),
      fail: message => this.#completion.fail(job, message),
      resumePoint: async () => {
        await this.voters.checkMayResume(job)
        return await this.files.beginning(job)
      }
    }
  }

  async #notice(job: LocalJob, slot: string, notice: WorkerNotice): Promise<void> {
    switch (notice.type) {
      case 'events':
        for (const event of notice.events) job.add(event)
        break
      case 'files':
        await this.files.offer(job, notice.names)
        break
      case 'finished':
        await this.#completion.conclude(job, {
          ...ended('done', ''),
          step: notice.step,
          samples: notice.samples,
          ...(notice.accuracy === undefined ? {} : { accuracy: notice.accuracy }),
          loss: notice.loss
        })
        break
      case 'failed': {
        if (notice.mends === 'nothing') {
          this.#completion.fail(job, notice.message)
          break
        }
        job.add({ type: 'log', level: 'error', message: notice.message, node: this.#init.mesh.peer })
        if (notice.mends === 'restart') {
          job.trainers.get(slot)?.host.crash(notice.message)
          break
        }
        await this.#trainers.dismiss(job, slot)
        await this.#init.runtime.at(Coordinator, job.record.job).call('unfit', { slot, reason: notice.message })
      }
    }
  }

  #decided(key: string, value: Uint8Array | undefined): void {
    if (value === undefined || parseGenerationKey(key) === undefined) return
    try {
      this.#learnGroup(groupRecord.decode(value))
      void this.#init.mesh.agreement.forgetPast(key, KEPT_GENERATIONS)
    } catch (error) {
      this.#init.logger.warn(`ignoring a decided group record: ${(error as Error).message}`)
    }
  }

  /** Remembers the latest group of a job and sends it to the members that run on this node. */
  #learnGroup(group: GroupRecord): void {
    const job = this.#jobs.get(group.job)
    if (job === undefined || !this.voters.remember(job, group)) return
    const bytes = groupRecord.encode(group)
    for (const member of group.members) {
      // A failed call may be dropped, because the reply to the trainer's next heartbeat also carries the group.
      job
        .trainerNamed(member.trainer)
        ?.host.call('group', bytes, this.#init.mesh.peer)
        .catch(() => {})
    }
  }

  /** Builds the report for a Paxos promise. Before this node promises a generation, it freezes its trainers in all earlier ones. */
  async #report(key: string): Promise<Uint8Array> {
    const parsed = parseGenerationKey(key)
    const job = parsed === undefined ? undefined : this.#jobs.get(parsed.job)
    return voterReport.encode(
      parsed === undefined || job === undefined ? { trainers: [] } : await this.#trainers.freeze(job, parsed.generation)
    )
  }
}
