import { randomBytes } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { AbortedError, InvalidParametersError, NotFoundError, UnreachableError } from '../../../common/index.ts'
import { type DataFolders, type Dataset, openDataset } from '../../../datasets/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { Coordinator } from '../../jobs/actors.ts'
import type { NodeAgent } from '../../jobs/agent/agent.ts'
import type { LocalJob } from '../../jobs/agent/local-job.ts'
import { checkEnoughUpToDate, describeOutdated, readJobRecord, releaseOf } from '../../jobs/compatibility.ts'
import { oneLossPauses, votersOf } from '../../jobs/coordinator/group.ts'
import { absentHistoryWarning } from '../../jobs/events/absent-history.ts'
import { follow } from '../../jobs/events/follow.ts'
import { eventWithHostNames } from '../../jobs/events/host-names.ts'
import { serves } from '../../jobs/queue/plan-core.ts'
import { type Block, samplesOf, trainersOf } from '../../jobs/records.ts'
import { version } from '../../jobs/version.ts'
import { type ActorService, parseAddress, type RecoverOptions, type Recovery, type Runtime } from '../../runtime/index.ts'
import { readManifest, readSavedRun } from '../checkpoint/saved-run.ts'
import { requiredFeatures } from '../job/features.ts'
import { checkSpec, type JobRecord, samplesPerStep } from '../job/records.ts'
import {
  checkBatch,
  checkEnoughDevices,
  checkResumePoint,
  checkStrategy,
  latestCheckpoint,
  resolveAfter,
  withEpochs,
  zeroLrWarning
} from '../job/submission.ts'
import {
  isSnapshot,
  modelFileName,
  type PrepareOptions,
  planTrial,
  prepareModel,
  type SnapshotRequest,
  type Trial
} from '../model/index.ts'
import type { RecentDelay } from '../recent-delay.ts'
import {
  type CallOptions,
  isFinal,
  type JobEvent,
  type JobFile,
  type JobRecovery,
  type JobSpec,
  type JobStatus,
  type MemberStatus,
  type NodeService,
  type NodeStatus,
  type TrainerStatus
} from '../service-types.ts'
import { strategyNamed } from '../strategies/index.ts'
import type { TrainerState } from '../trainer/definition.ts'
import { memberNamed } from './member-named.ts'

export interface ServiceInit {
  mesh: Mesh
  runtime: Runtime
  agent: NodeAgent
  actors: ActorService
  node: string
  data: DataFolders
  delay: RecentDelay
  /** Aborted when the node closes, which ends all calls that follow a job or wait for one. */
  closing: AbortSignal
  leave(): Promise<void>
  close(): Promise<void>
}

/** Implements the API that a node offers to the `mesh` command and to programs on the same machine. */
export class Service implements NodeService {
  readonly actors: ActorService
  readonly #init: ServiceInit

  constructor(init: ServiceInit) {
    this.#init = init
    this.actors = init.actors
  }

  async status(): Promise<NodeStatus> {
    const { mesh, delay, node } = this.#init
    const self = mesh.capabilities(mesh.peer)
    return {
      node,
      peer: mesh.peer,
      mesh: mesh.name,
      version,
      addresses: mesh.addresses(),
      members: this.#members(),
      devices: self?.devices ?? [],
      fabrics: self?.fabrics ?? [],
      trainers: await this.#trainers(),
      eventLoopDelay: delay.read(),
      jobs: await this.jobs(),
      waiting: mesh.isWaiting(),
      problems: mesh.problems()
    }
  }

  withHostNames(message: string): string {
    return this.#init.mesh.withHostNames(message)
  }

  async submit(input: JobSpec, options: CallOptions = {}): Promise<{ job: string; warnings: string[] }> {
    const { mesh, agent } = this.#init
    let spec = checkSpec(input)
    checkStrategy(spec)
    const strategy = strategyNamed(spec.strategy)
    const checkpoint = spec.resume === undefined || isSnapshot(spec.resume) ? undefined : await latestCheckpoint(spec.resume)
    const dataset = await openDataset(spec.data, { ...this.#init.data, signal: options.signal })
    const requires = requiredFeatures(spec)
    const { slots, all } = agent.queue.forecast(spec, requires)
    const trainers = Math.max(trainersOf(spec).min, slots.length)
    let trial: Trial
    try {
      trial = planTrial(spec, dataset, trainers)
    } finally {
      // Only trainers read more samples.
      await dataset.close?.()
    }
    spec = { ...spec, ...(spec.after === undefined ? {} : { after: resolveAfter(spec.after, agent) }) }
    if (!spec.wait) checkEnoughDevices(spec, all, mesh.alive().length)
    const outdated = describeOutdated(mesh, requires)
    if (outdated !== undefined && !spec.wait) {
      const usable = all.filter(slot => serves(slot, { where: spec.where ?? {}, requires, account: { unfit: [] } }))
      checkEnoughUpToDate(outdated, trainersOf(spec).min, usable.length)
    }
    checkBatch(spec, trainers, dataset.train.count)
    const batch = spec.globalBatch ?? samplesPerStep(spec)! * trainers
    const from = checkpoint === undefined ? undefined : await readManifest(join(checkpoint, 'manifest.json'))
    const idle = zeroLrWarning(spec, batch, dataset.train.count, from)
    spec = withEpochs(spec, batch, dataset.train.count, from)
    const job = randomBytes(5).toString('hex')
    const snapshot = this.#snapshot(spec, job, batch, dataset.train.count)
    const { model, resume } = await this.#prepareInputs(spec, dataset, job, {
      ...options,
      trial,
      ...(snapshot && { snapshot }),
      ...(checkpoint && { checkpoint: { folder: checkpoint, optimizer: spec.optimizer } })
    })
    // The nodes that will probably host the first trainers vote on the first generation.
    const hosts = slots.length > 0 ? slots : [{ node: mesh.peer }]
    const record: JobRecord = {
      job,
      // The submitter's path means nothing on other nodes, so the record names the model's file as the job stores it.
      spec: model.length > 0 ? { ...spec, model: modelFileName(spec.model) } : spec,
      submitted: Date.now(),
      submitter: mesh.peer,
      voters: votersOf(job, hosts, agent.voters.staying(requires)),
      ...(requires.length > 0 && { requires }),
      fingerprint: dataset.fingerprint,
      ...(resume && { resume }),
      ...(model.length > 0 ? { model } : {})
    }
    if (options.signal?.aborted) {
      await agent.files.abandon(job)
      throw new AbortedError('the submission of the job was cancelled')
    }
    const warnings = await agent.submit(record, options.signal)
    if (outdated !== undefined) warnings.push(outdated)
    if (idle !== undefined) warnings.push(idle)
    if (strategy.synchronous && spec.onSplit === 'wait' && record.voters.length > 1 && oneLossPauses(record.voters.length)) {
      warnings.push(
        `with ${record.voters.length} nodes, losing one pauses this job unless that node shuts down gracefully; a third node or --on-split continue avoids that`
      )
    }
    return { job, warnings: [...warnings.map(warning => mesh.withHostNames(warning)), ...mesh.problems()] }
  }

  async jobs(): Promise<JobStatus[]> {
    return await Promise.all(this.#init.agent.jobs.sort((a, b) => a.record.submitted - b.record.submitted).map(job => this.#status(job)))
  }

  async job(id: string): Promise<JobStatus> {
    return await this.#status(await this.#find(id))
  }

  async *follow(id: string, options: CallOptions & { from?: number; live?: boolean } = {}): AsyncIterable<JobEvent> {
    const job = await this.#find(id)
    let skip = options.from ?? 0
    let final = false
    const { mesh, closing } = this.#init
    const signal = options.signal === undefined ? closing : AbortSignal.any([options.signal, closing])
    const warning = absentHistoryWarning(mesh, job)
    if (warning !== undefined && skip-- <= 0) yield eventWithHostNames(warning, mesh)
    for await (const event of follow(mesh, job, { ...options, signal })) {
      if (event.type === 'state' && isFinal(event.state)) {
        final = true
        // The event may arrive before the result record. A caller that sees a final state must also see it in the job's status.
        await waitForResult(job, signal, 5000)
      }
      if (skip-- > 0) continue
      yield eventWithHostNames(event, mesh)
    }
    if (closing.aborted && !final)
      throw new UnreachableError(`this node is closing; job ${job.record.job} continues on the other nodes, or when this node restarts`)
    // The node whose journal holds the final event may have died since, but the result record is replicated.
    if (!final && job.result !== undefined) {
      const { state, message } = job.result
      yield { type: 'state', job: job.record.job, state, ...(message === '' ? {} : { message: mesh.withHostNames(message) }) }
    }
  }

  async stop(id: string, options: CallOptions = {}): Promise<void> {
    const job = await this.#find(id)
    if (job.result !== undefined) return
    await this.#init.agent.stop(job.record.job)
    const { closing } = this.#init
    await waitForResult(job, options.signal === undefined ? closing : AbortSignal.any([options.signal, closing]))
    if (closing.aborted && job.result === undefined)
      throw new UnreachableError(`this node is closing before job ${job.record.job} has ended`)
  }

  async files(id: string): Promise<JobFile[]> {
    return this.#init.agent.files.list(await this.#find(id))
  }

  async *file(id: string, name: string, options: CallOptions = {}): AsyncIterable<Uint8Array> {
    yield* this.#init.agent.files.read(await this.#find(id), name, options.signal)
  }

  async invite(options: CallOptions & { ttl: number }): Promise<string> {
    return this.#init.mesh.invite({ ttl: options.ttl })
  }

  async revoke(member: string): Promise<string> {
    const { mesh } = this.#init
    const peer = memberNamed(mesh.knownNodes(), member, mesh.hostName)
    if (peer === mesh.peer) throw new InvalidParametersError('a node cannot revoke itself; run mesh leave to remove it')
    mesh.revoke(peer)
    return peer
  }

  async recover(actor: string, options: RecoverOptions): Promise<Recovery> {
    return await this.#init.runtime.recover(parseAddress(actor), options)
  }

  async recoverJob(id: string, options: CallOptions & { force: boolean }): Promise<JobRecovery> {
    return await this.#init.agent.voters.recover(await this.#find(id), options)
  }

  leave(): Promise<void> {
    return this.#init.leave()
  }

  close(): Promise<void> {
    return this.#init.close()
  }

  /** Looks up a job. It retries for two seconds, because the record of a job that was just submitted elsewhere may still be in flight. */
  async #find(id: string): Promise<LocalJob> {
    for (let attempt = 0; ; attempt++) {
      try {
        return this.#init.agent.job(id)
      } catch (error) {
        if (!(error instanceof NotFoundError)) throw error
        // The job may exist in a form that this release cannot read. Reading it then throws the reason.
        const records = this.#init.mesh.records.list('job').filter(record => record.key.startsWith(id))
        if (records.length === 1) readJobRecord(records[0]!.key, records[0]!.payload)
        if (attempt >= 20) throw error
        await new Promise(resolve => setTimeout(resolve, 100))
      }
    }
  }

  /** Checks the model and the starting checkpoint against the data and each other, and copies their files into the job's folder. */
  async #prepareInputs(spec: JobSpec, data: Dataset, job: string, options: PrepareOptions): Promise<{ model: Block[]; resume?: Block[] }> {
    const { files } = this.#init.agent
    try {
      const { fingerprint, scaling } = data
      const context = { spec, data: { ...fingerprint, ...(scaling === undefined ? {} : { scaling }) } }
      const model = await files.adoptModel(job, await prepareModel(context, files.modelFolder(job), options))
      const { snapshot, checkpoint } = options
      const folder = snapshot?.folder ?? checkpoint?.folder
      if (folder === undefined) return { model }
      const saved = await readSavedRun({ state: join(folder, 'state.safetensors'), manifest: join(folder, 'manifest.json') })
      checkResumePoint(snapshot?.path ?? folder, saved, spec, fingerprint.digest)
      const resume = await files.adopt(job, folder)
      if (snapshot !== undefined) await rm(folder, { recursive: true, force: true })
      return { model, resume }
    } catch (error) {
      await files.abandon(job)
      throw error
    }
  }

  /** If the job resumes from another framework's snapshot, returns the request to convert that into a checkpoint. */
  #snapshot(spec: JobSpec, job: string, samples: number, count: number): SnapshotRequest | undefined {
    if (spec.resume === undefined || !isSnapshot(spec.resume)) return undefined
    const folder = join(dirname(this.#init.agent.files.modelFolder(job)), 'snapshot')
    return { path: spec.resume, folder, optimizer: spec.optimizer, seed: spec.seed, samples, count }
  }

  async #status(job: LocalJob): Promise<JobStatus> {
    const { record, result, group } = job
    const status: JobStatus = {
      job: record.job,
      spec: record.spec,
      state: result?.state ?? (job.stopping ? 'stopping' : 'starting'),
      generation: group?.generation ?? 0,
      members: group?.members.map(m => ({ trainer: m.trainer, peer: m.node })) ?? [],
      step: result?.step ?? group?.resume.step ?? 0,
      epoch: group?.resume.epoch ?? 0,
      samples: result?.samples ?? (group === undefined ? 0 : samplesOf(group.resume, record.fingerprint.count)),
      epochSize: record.fingerprint.count,
      deviceSeconds: Math.round((job.usage?.account.used ?? 0) / 1000),
      preempted: job.usage?.account.preempted ?? 0,
      submitted: record.submitted
    }
    if (result !== undefined) {
      if (result.message !== '') status.message = this.withHostNames(result.message)
      if (result.loss !== undefined) status.loss = result.loss
      if (result.accuracy !== undefined) status.accuracy = result.accuracy
      status.finished = result.finished
      if (result.checkpoint !== undefined) status.checkpoint = result.checkpoint
      status.epoch = record.fingerprint.count > 0 ? Math.floor(result.samples / record.fingerprint.count) : 0
      return status
    }
    try {
      const reported = await this.#init.runtime.at(Coordinator, record.job).call('status', null, { deadline: 1500, idempotent: true })
      const { state, message, progress, ...metrics } = reported
      Object.assign(status, metrics, { step: progress.step, epoch: progress.epoch })
      if (!job.stopping) status.state = state
      if (message !== '') status.message = this.withHostNames(message)
      if (state === 'paused') status.samplesPerSecond = 0
      else if (state !== 'running') delete status.samplesPerSecond
    } catch {
      // The coordinator is unreachable or is moving to another node, so the status comes from what this node knows.
      const waits = this.#init.agent.queue.waits(job)
      if (waits !== undefined) Object.assign(status, { state: 'waiting', message: this.withHostNames(waits) })
      else if (!job.stopping && (group !== undefined || job.usage?.account.begun)) {
        const coordinator = this.#init.mesh.hostName(this.#init.runtime.owner(Coordinator.name, record.job))
        Object.assign(status, { state: 'running', samplesPerSecond: 0, message: `the job's coordinator on ${coordinator} does not answer` })
      }
    }
    return status
  }

  #members(): MemberStatus[] {
    const { mesh } = this.#init
    return mesh.members().map(m => {
      const c = mesh.capabilities(m.peer)
      return {
        peer: m.peer,
        host: mesh.hostName(m.peer),
        ...(c?.node === undefined ? {} : { node: c.node }),
        ...(c?.hostname === undefined ? {} : { hostname: c.hostname }),
        ...(c === undefined ? {} : { release: releaseOf(mesh, m.peer) }),
        state: m.state,
        addresses: m.addresses,
        self: m.peer === mesh.peer,
        devices: c?.devices.map(d => ({ ...d, free: c.free.includes(d.id) })) ?? [],
        fabrics: c?.fabrics ?? [],
        labels: c?.labels ?? {}
      }
    })
  }

  async #trainers(): Promise<TrainerStatus[]> {
    const locals = this.#init.agent.jobs.flatMap(job => [...job.trainers.values()].map(t => ({ job: job.record.job, ...t })))
    return await Promise.all(
      locals.map(async ({ job, slot, host }) => {
        const status: TrainerStatus = { job, slot, pid: host.pid ?? 0, state: host.phase, step: 0 }
        if (!host.ready) return status
        try {
          const state = (await host.call('status', null, this.#init.mesh.peer, { deadline: 1000 })) as TrainerState
          return {
            ...status,
            state: state.phase,
            step: state.progress.step,
            channels: state.channels,
            eventLoopDelay: state.eventLoopDelay
          }
        } catch {
          return status
        }
      })
    )
  }
}

/** Waits until the job's result is known, `signal` is aborted, or the timeout has passed. */
async function waitForResult(job: LocalJob, signal: AbortSignal, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
  const until = performance.now() + timeoutMs
  while (job.result === undefined && !signal.aborted && performance.now() < until) await new Promise(resolve => setTimeout(resolve, 20))
}
