import { resolve } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { NotFoundError, UnreachableError, withMaskedArguments } from '../../common/index.ts'
import type { FileLocation } from '../../files/job-files.ts'
import { Coordinator } from '../actors.ts'
import { readJobRecord } from '../compatibility.ts'
import { testLossOf } from '../earlier-releases.ts'
import { absentHistoryWarning } from '../events/absent-history.ts'
import { follow } from '../events/follow.ts'
import { eventWithHostNames } from '../events/host-names.ts'
import { wholeOutput } from '../events/whole-output.ts'
import { withReplaced } from '../files/upload-folder.ts'
import { findInPieces, listWholeFiles, locatePieces, readPieces } from '../files/whole-files.ts'
import { uniqueNameOf } from '../queue/node-names.ts'
import { memberStatus, samplesOf } from '../records.ts'
import { collectStacks } from '../stacks/collect.ts'
import { wholeNameOf } from '../tensor-names.ts'
import {
  type AnyJobStatus,
  type CallOptions,
  type FileOptions,
  type FollowOptions,
  isFinal,
  type JobEvent,
  type JobFile,
  type JobRecovery,
  type JobStacks,
  type OutputOptions,
  type OutputPiece,
  type RetentionSettings,
  type RetentionStatus,
  type StopOptions,
  type SubmitOptions,
  type TrainerStatus
} from '../types.ts'
import type { WorkerState } from '../worker.ts'
import type { AgentComponents } from './agent.ts'
import { jobNamed, type LocalJob, ranMsOf, usageOf } from './local-job.ts'
import { localCaller } from './owners.ts'
import { submitJob } from './submission.ts'

/** Implements the part of a node's API that is about jobs. `NodeService` documents the methods. */
export class JobService<Status extends AnyJobStatus> {
  readonly #node: AgentComponents

  constructor(node: AgentComponents) {
    this.#node = node
  }

  submit(spec: unknown, { signal, caller }: SubmitOptions = {}): Promise<{ job: string; warnings: string[] }> {
    return submitJob(this.#node, spec, signal, { caller })
  }

  async jobs(): Promise<Status[]> {
    return await Promise.all(
      [...this.#node.jobs.values()].sort((a, b) => a.record.submitted - b.record.submitted).map(job => this.#status(job))
    )
  }

  async job(id: string): Promise<Status> {
    return await this.#status(await this.#find(id))
  }

  async jobIdFor(name: string, owner: string): Promise<string> {
    return (await this.#find(name, owner)).record.job
  }

  async *follow(id: string, options: FollowOptions = {}): AsyncIterable<JobEvent> {
    const job = await this.#find(id)
    let skip = options.from ?? 0
    let final = false
    const { mesh, closed: closing } = this.#node
    const signal = options.signal === undefined ? closing : AbortSignal.any([options.signal, closing])
    const warning = absentHistoryWarning(mesh, job)
    if (warning !== undefined && skip-- <= 0) yield eventWithHostNames(warning, mesh)
    const events = follow(mesh, job, { ...options, signal })
    for await (const event of job.kind.interpret?.(events, node => uniqueNameOf(mesh, node)) ?? events) {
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
      const time = options.times && { time: job.result.finished }
      yield { type: 'state', job: job.record.job, state, ...time, ...(message === '' ? {} : { message: mesh.withHostNames(message) }) }
    }
  }

  async *output(id: string, options: OutputOptions = {}): AsyncIterable<OutputPiece> {
    yield* wholeOutput(this.#node.mesh, await this.#find(id), options)
  }

  async stop(id: string, options: StopOptions = {}): Promise<void> {
    const job = await this.#find(id, options.caller?.name)
    if (job.result !== undefined) return
    this.#node.completion.requestStop(job.record.job, (options.caller ?? localCaller()).name)
    const { closed: closing } = this.#node
    await waitForResult(job, options.signal === undefined ? closing : AbortSignal.any([options.signal, closing]))
    if (closing.aborted && job.result === undefined)
      throw new UnreachableError(`this node is closing before job ${job.record.job} has ended`)
  }

  async files(id: string): Promise<JobFile[]> {
    const job = await this.#find(id)
    await this.#node.files.resultOffered(job)
    await this.#node.files.verifyResults(job)
    const files = (await listWholeFiles(this.#node.files, job)).filter(({ name }) => !job.kind.secretFiles?.includes(name))
    return files.map(({ index: _, ...file }) => ({ ...file, ...(job.branch && { branch: job.branch }) }))
  }

  async *file(id: string, name: string, { purpose = 'keep', offset, signal }: FileOptions = {}): AsyncIterable<Uint8Array> {
    const job = await this.#find(id)
    if (job.kind.secretFiles?.includes(name))
      throw new NotFoundError(`${name} of job ${job.record.job} is secret, so only nodes can read it`)
    if (purpose === 'actor') this.#node.retention.loaded(job)
    const { files } = this.#node
    const inPieces = await findInPieces(files, job, name)
    yield* inPieces === undefined ? files.read(job, name, signal, offset) : readPieces(files, job, inPieces, signal, offset)
    if (purpose === 'keep') this.#node.retention.downloaded(job, inPieces?.index ?? name)
  }

  async locateFile(id: string, name: string, { signal }: CallOptions = {}): Promise<FileLocation> {
    const job = await this.#find(id)
    if (job.kind.secretFiles?.includes(name)) return {}
    const { files } = this.#node
    const inPieces = await findInPieces(files, job, name)
    if (inPieces !== undefined) return { extents: await locatePieces(files, job, inPieces, signal) }
    const path = await files.locate(job, name, signal)
    return { path: resolve(path), mayLink: await files.noticesEdits(path) }
  }

  async pin(id: string): Promise<{ job: string; warnings: string[] }> {
    const job = await this.#find(id)
    this.#node.retention.pin(job, true)
    return { job: job.record.job, warnings: [] }
  }

  async unpin(id: string): Promise<{ job: string; warnings: string[] }> {
    const job = await this.#find(id)
    this.#node.retention.pin(job, false)
    return { job: job.record.job, warnings: [] }
  }

  async markFetched(id: string): Promise<{ job: string }> {
    const job = await this.#find(id)
    this.#node.retention.markFetched(job)
    return { job: job.record.job }
  }

  async removeJob(id: string, options: { force?: boolean } = {}): Promise<{ job: string; warnings: string[] }> {
    const job = await this.#find(id)
    await this.#node.retention.remove(job, options.force === true)
    return { job: job.record.job, warnings: [] }
  }

  async retention(change?: Partial<RetentionSettings>): Promise<RetentionStatus> {
    if (change !== undefined) await this.#node.retention.changeSettings(change)
    return await this.#node.retention.status()
  }

  async stacks(id: string): Promise<JobStacks> {
    return await collectStacks(this.#node, await this.#find(id))
  }

  async recoverJob(id: string, options: CallOptions & { force: boolean }): Promise<JobRecovery> {
    return await this.#node.voters.recover(await this.#find(id), options)
  }

  /** Returns the status of each worker on this node. */
  protected async workers(): Promise<TrainerStatus[]> {
    const locals = [...this.#node.jobs.values()].flatMap(job => [...job.workers.values()].map(t => ({ job: job.record.job, ...t })))
    return await Promise.all(
      locals.map(async ({ job, slot, trainer, host }) => {
        const status: TrainerStatus = { job, slot, ...(trainer && { trainer }), pid: host.pid ?? 0, state: host.phase, step: 0 }
        if (!host.ready) return status
        try {
          const { phase, progress, channels, exchange, part, eventLoopDelay } = (await host.call('status', null, this.#node.mesh.peer, {
            deadline: 1000
          })) as WorkerState
          return {
            ...status,
            state: phase,
            step: progress.step,
            channels,
            ...(exchange && { exchange }),
            ...(part && { part }),
            eventLoopDelay
          }
        } catch {
          // A worker that is busy or has just exited is listed with what its node knows.
          return status
        }
      })
    )
  }

  /** Looks up a job. It retries for two seconds, because the record of a job that was just submitted elsewhere may still be in flight. */
  async #find(id: string, owner = localCaller().name): Promise<LocalJob> {
    for (let attempt = 0; ; attempt++) {
      try {
        return jobNamed(this.#node.jobs, id, owner)
      } catch (error) {
        if (!(error instanceof NotFoundError)) throw error
        // The job may exist in a form that this release cannot read. Reading it then throws the reason.
        const records = this.#node.mesh.records.list('job').filter(record => record.key.startsWith(id))
        if (records.length === 1) readJobRecord(records[0]!.key, records[0]!.payload, this.#node.kinds, this.#node.mesh.peer)
        if (attempt >= 20) throw new NotFoundError(this.#node.retention.explainAbsence(id) ?? error.message)
        await sleep(100)
      }
    }
  }

  async #status(job: LocalJob): Promise<Status> {
    const { mesh, runtime, queue } = this.#node
    const { record, result, group } = job
    const { epochSize, resumes } = job.outline
    const status = {
      job: record.job,
      ...(record.kind !== undefined && { kind: record.kind }),
      // The owner knows the uploaded files by the paths that they have on the owner's machine.
      spec: withMaskedArguments(record.upload === undefined ? record.spec : withReplaced(record.spec, record.upload.folder, '')),
      state: result?.state ?? (job.stopping ? 'stopping' : 'starting'),
      generation: group?.generation ?? 0,
      ...(job.branch && { forks: [...job.lineage] }),
      members: group?.members.map(memberStatus) ?? [],
      step: result?.step ?? group?.resume.step ?? 0,
      epoch: group?.resume.epoch ?? 0,
      ...(job.outline.stage && { stage: job.outline.stage }),
      samples: result?.samples ?? (group === undefined ? 0 : samplesOf(group.resume, epochSize)),
      epochSize,
      deviceSeconds: Math.round(usageOf(job).deviceMs / 1000),
      preempted: usageOf(job).preempted,
      ...(resumes && { resumes }),
      submitted: record.submitted,
      ...(record.revision && { revision: record.revision }),
      ...(record.owner !== undefined && { owner: record.owner })
    } as Status
    const ranMs = ranMsOf(job)
    if (ranMs !== undefined) status.runSeconds = Math.round(ranMs) / 1000
    const isStopped = status.state === 'stopping' || status.state === 'stopped'
    const stoppedBy = isStopped ? (result?.stoppedBy ?? this.#node.completion.stoppedBy(record.job)) : undefined
    if (stoppedBy !== undefined) status.stoppedBy = stoppedBy
    if (result !== undefined) {
      if (result.message !== '') status.message = mesh.withHostNames(result.message)
      if (result.loss !== undefined) status.loss = result.loss
      const testLoss = testLossOf(result)
      if (testLoss !== undefined) status.testLoss = testLoss
      if (result.accuracy !== undefined) status.accuracy = result.accuracy
      if (result.score !== undefined) status.score = result.score
      if (result.division !== undefined) status.division = result.division
      if (result.dataWaitMs !== undefined) status.dataWaitMs = result.dataWaitMs
      status.finished = result.finished
      if (result.checkpoint !== undefined) status.checkpoint = result.checkpoint
      if (result.files !== undefined) status.files = result.files.map(wholeNameOf)
      status.epoch = epochSize > 0 ? Math.floor(result.samples / epochSize) : 0
      return status
    }
    try {
      const reported = await runtime.at(Coordinator, record.job).call('status', null, { deadline: 1500, idempotent: true })
      const { state, message, progress, overdue: _, ...metrics } = reported
      Object.assign(status, metrics, { step: progress.step, epoch: progress.epoch })
      if (!job.stopping) status.state = state
      if (message !== '') status.message = mesh.withHostNames(message)
      // A coordinator that has just moved here is `starting` until it has made its first decision, even if the job is queued.
      const waits = status.state === 'starting' && reported.generation === 0 ? queue.waits(job) : undefined
      if (waits !== undefined) Object.assign(status, { state: 'waiting', message: mesh.withHostNames(waits) })
      if (state === 'paused') status.samplesPerSecond = 0
      else if (state !== 'running') delete status.samplesPerSecond
      const peers = status.members.map(member => member.peer)
      const resources = await this.#node.resources.of(record.job, peers)
      if (resources !== undefined) status.resources = resources
    } catch {
      // The coordinator is unreachable or is moving to another node, so the status comes from what this node knows.
      const waits = queue.waits(job)
      if (waits !== undefined) Object.assign(status, { state: 'waiting', message: mesh.withHostNames(waits) })
      else if (!job.stopping && (group !== undefined || job.usage?.account.begun)) {
        const coordinator = mesh.hostName(runtime.owner(Coordinator.name, record.job))
        Object.assign(status, { state: 'running', samplesPerSecond: 0, message: `the job's coordinator on ${coordinator} does not answer` })
      }
    }
    return status
  }
}

/** Waits until the job's result is known, `signal` is aborted, or the timeout has passed. */
async function waitForResult(job: LocalJob, signal: AbortSignal, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
  const until = performance.now() + timeoutMs
  while (job.result === undefined && !signal.aborted && performance.now() < until) await sleep(20)
}
