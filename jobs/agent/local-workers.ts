import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { DeadlineError, NotFoundError, orAborted, orTimeout, TooLargeError } from '../../common/index.ts'
import { type Device, scaledByLoad, threadsOf } from '../../mesh/index.ts'
import { availableCores } from '../../native/index.ts'
import { freeBytesOf } from '../../system/disk/index.ts'
import { Coordinator } from '../actors.ts'
import { slotName } from '../coordinator/members.ts'
import type { Files } from '../files/file-exchange.ts'
import { Spares } from '../python/spares.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { holderOf } from '../queue/types.ts'
import type { VoterReport } from '../records.ts'
import type { SharedFiles } from '../shared/shared-files.ts'
import type { FrozenState, WorkerInit } from '../worker.ts'
import { recordForWorkers } from './data-consent.ts'
import type { Deliveries } from './deliveries.ts'
import type { AgentContext, LocalJob, LocalWorker } from './local-job.ts'
import { eventLoopTicks, unlessStalled, workerProgress } from './worker-progress.ts'

/** A worker that neither confirms a freeze nor computes for this long is killed, which guarantees that it takes no more steps. */
const FREEZE_TIMEOUT_MS = 1500
/** A codec, a plug-in's kernel or the host's optimizer delays the confirmation. This limit ends an endless loop. */
const BUSY_FREEZE_TIMEOUT_MS = 30_000
const CLEANUP_TIMEOUT_MS = 3000
/** How long a leaving worker may make no progress in handing over its state. */
const LEAVE_TIMEOUT_MS = 15_000
/** This ends a handover that only seems to advance, because other trainers keep exchanging with the worker. */
export const MAX_LEAVE_MS = 3_600_000
/** A disk that was too full for a job is tried again when it has twice the free space, and this much more. */
const MIN_FREED_BYTES = 16 * 2 ** 20

export interface LocalWorkersInit extends AgentContext {
  queue: JobQueue
  deliveries: Deliveries
  files: Files
  sharedFiles: SharedFiles
  /** The multiaddrs at which other nodes reach this machine. */
  announce?: string[]
}

/** Starts, freezes and stops this node's worker processes. Each one leases a device, which no other worker or actor can then use. */
export class LocalWorkers {
  readonly spares: Spares
  readonly #init: LocalWorkersInit
  /** The starts that wait for shared files, by job and slot. */
  readonly #waiting = new Map<string, AbortController>()
  /** The workers that have been dismissed and have not exited yet. */
  readonly #exits = new Map<Promise<void>, LocalJob>()
  /** The free bytes that were too few for each job that this node has left because of its disk. */
  readonly #tooLittleRoom = new WeakMap<LocalJob, number>()

  constructor(init: LocalWorkersInit) {
    this.#init = init
    this.spares = new Spares(init)
  }

  /**
   * Starts a worker of `job` on a device.
   *
   * @param part - the part of a split model that the worker holds, also after a restart
   * @throws OverloadedError if the device is leased, or NotFoundError if the device does not exist or the job has ended
   */
  async start(job: LocalJob, slot: string, device: string, part?: number): Promise<void> {
    const { mesh, runtime, announce, files, closed } = this.#init
    const { record, kind, folder } = job
    const id = record.job
    if (job.workers.has(slot)) return
    const devices = mesh.capabilities(mesh.peer)?.devices ?? []
    const found = devices.find(d => d.id === device)
    if (found === undefined || slotName({ node: mesh.peer, device }) !== slot) throw new NotFoundError(`this node has no device ${device}`)
    if (this.#tooLittleRoom.has(job)) await this.#checkRoom(job)
    if (record.shared !== undefined && job.result === undefined && !(await this.#awaitSharedFiles(job, slot))) return
    const lease = runtime.leases.lease(device, holderOf(id), { itself: true })
    try {
      await files.fetchInputs(job)
      // A job that has just ended may still hold the folder in which this one should work.
      if (kind.cleanUp !== undefined && job.outline.runsScript)
        await orTimeout<unknown>(Promise.all([...this.#init.jobs.values()].map(other => other.cleanup)), CLEANUP_TIMEOUT_MS, () => {})
      if (record.spec.after !== undefined && kind.delivery?.(record) !== undefined) await this.#init.deliveries.settle()
      if (job.result !== undefined || closed.aborted) throw new NotFoundError(`job ${id} has ended, or this node is closing`)
      if (job.isChangingBranch) throw new NotFoundError(`this node is giving up its branch of job ${id}`)
      const listen = workerAddresses(mesh)
      const threads = this.#threads(job, found)
      const init: WorkerInit = { job: kind.records.encode(record), slot, folder, threads, listen, announce: announce?.map(anyPort) }
      if (part !== undefined) init.part = part
      if (found.kind === 'gpu') init.cudaGpus = devices.filter(({ providers }) => providers.includes('cuda')).length
      const { argument, env: own } = kind.launch?.(recordForWorkers(this.#init, kind, record), found, folder) ?? {}
      // python/gradmesh/_adapters/common.py tells the user how to give each of the job's GPUs a batch.
      const jobGpus = () => this.#init.queue.share(job).slots.filter(({ device }) => device.startsWith('gpu:')).length
      const env = found.kind === 'gpu' ? { ...own, GRADMESH_JOB_GPUS: String(jobGpus()) } : own
      const onExit = (reason: string, final: boolean) => this.#exited(job, slot, reason, final)
      const host = runtime.spawn(kind.worker, `${id}/${slot}`, { ...argument, ...init }, { env, onExit })
      const roots = () => [host.pid, this.spares.takenBy(device)].filter(pid => pid !== undefined)
      job.workers.set(slot, { slot, device, lease, trainer: undefined, host, roots })
      this.spares.expect(device, record.owner, job.outline.runsScript === true)
    } catch (error) {
      lease.release()
      throw error
    }
  }

  /**
   * Stops the worker in `slot` without restarting it, and releases its device.
   *
   * @param leaves - the job continues without this worker, so it first hands over the state that no other worker holds
   */
  async dismiss(job: LocalJob, slot: string, leaves = false): Promise<void> {
    this.#waiting.get(`${job.record.job}/${slot}`)?.abort()
    const local = job.workers.get(slot)
    // If the handover fails, the worker is stopped anyway and the job recovers as it does after a crash.
    if (leaves && local?.host.ready) await this.#handOver(local).catch(() => {})
    // Another caller may have stopped the worker meanwhile.
    if (local === undefined || job.workers.get(slot) !== local) return
    job.workers.delete(slot)
    const exit = this.#init.runtime.stop(job.kind.worker, `${job.record.job}/${slot}`)
    this.#exits.set(exit, job)
    await exit.finally(() => this.#exits.delete(exit))
    this.spares.release(local.device)
    local.lease.release()
  }

  async #handOver({ host }: LocalWorker): Promise<void> {
    const { peer } = this.#init.mesh
    const leaving = host.call('leave', null, peer, { deadline: MAX_LEAVE_MS })
    await unlessStalled(leaving, { measure: () => workerProgress(host, peer), initial: 0, stallMs: LEAVE_TIMEOUT_MS, samples: 15 })
  }

  /** Resolves when no worker of the job runs on this node, including those that were already stopping. */
  async dismissAll(job: LocalJob): Promise<void> {
    const stopping = [...this.#exits].flatMap(([exit, of]) => (of === job ? [exit] : []))
    await Promise.all([...stopping, ...[...job.workers.keys()].map(slot => this.dismiss(job, slot))])
  }

  /** Leaves a job for which the disk is too full. Its working files are deleted, because the last of them may be cut off. */
  async dismissForRoom(job: LocalJob): Promise<void> {
    this.#tooLittleRoom.set(job, Number.POSITIVE_INFINITY)
    try {
      await this.dismissAll(job)
      await this.removeWorkingFiles(job)
    } finally {
      this.#tooLittleRoom.set(job, (await freeBytesOf(job.folder)) ?? 0)
    }
  }

  /** A worker that returns too early could become the main one, and lose another save. It is tried anyway if the job has no other. */
  async #checkRoom(job: LocalJob): Promise<void> {
    const { mesh, runtime } = this.#init
    const free = await freeBytesOf(job.folder)
    if (free === undefined || free >= 2 * this.#tooLittleRoom.get(job)! + MIN_FREED_BYTES) return
    const { members } = await runtime.at(Coordinator, job.record.job).call('status', null, { idempotent: true })
    if (members.some(({ peer }) => peer !== mesh.peer)) throw new TooLargeError(`the disk of ${mesh.peer} is still too full for the job`)
  }

  /** Deletes the hidden folders in which the job's workers have worked. The next worker makes them again from the job's files. */
  async removeWorkingFiles({ folder, kind }: LocalJob): Promise<void> {
    await kind.removeWorkingFiles?.(folder)
    for (const entry of await readdir(folder, { withFileTypes: true }).catch(() => [])) {
      if (entry.isDirectory() && entry.name.startsWith('.'))
        await rm(join(folder, entry.name), { recursive: true, force: true, maxRetries: 3 })
    }
  }

  /** Freezes the job's local workers in every generation before this one, and returns their progress. */
  async freeze(job: LocalJob, generation: number): Promise<VoterReport> {
    const reports = await Promise.all(
      [...job.workers.values()].map(async ({ host }) => {
        if (!host.ready) return undefined
        const { pid } = host
        try {
          const measure = () => eventLoopTicks(pid)
          const freezing = host.call('freeze', generation, this.#init.mesh.peer, { deadline: scaledByLoad(BUSY_FREEZE_TIMEOUT_MS) })
          await unlessStalled(freezing, { measure, initial: measure(), stallMs: scaledByLoad(FREEZE_TIMEOUT_MS), samples: 3 })
          // The worker is frozen by now. Hashing its state takes time that depends on the model, so this call has no timeout.
          return (await host.call('frozen', null, this.#init.mesh.peer, { deadline: Number.POSITIVE_INFINITY })) as FrozenState
        } catch (error) {
          const hung = `it hung and was killed: it did not answer within ${FREEZE_TIMEOUT_MS / 1000} s when its group changed`
          // A process that has ended by itself has a better reason, and its successor must not be killed in its place.
          if (host.pid === pid) host.crash(error instanceof DeadlineError ? hung : `it could not pause: ${(error as Error).message}`)
          return undefined
        }
      })
    )
    return { trainers: reports.filter(r => r !== undefined) }
  }

  /**
   * Waits until this node has a job's shared files. That may take hours, so the device stays free meanwhile, and a dismissal or another
   * start of the slot ends the wait, but not the transfer.
   *
   * @returns false if the node cannot store them, which the job's coordinator has then been told
   */
  async #awaitSharedFiles(job: LocalJob, slot: string): Promise<boolean> {
    const { sharedFiles, runtime, stopping } = this.#init
    const key = `${job.record.job}/${slot}`
    const wait = new AbortController()
    this.#waiting.get(key)?.abort()
    this.#waiting.set(key, wait)
    try {
      await orAborted(sharedFiles.provide(job), 'the wait for shared files', wait.signal)
      return true
    } catch (error) {
      if (wait.signal.aborted || stopping.aborted || job.result !== undefined) throw error
      const report = { slot, reason: (error as Error).message, certain: error instanceof TooLargeError }
      sharedFiles.warn(job, report.reason)
      await runtime.at(Coordinator, job.record.job).call('unfit', report)
      return false
    } finally {
      if (this.#waiting.get(key) === wait) this.#waiting.delete(key)
    }
  }

  /** Returns the number of threads that a job asks for, as far as this node has the cores, or else the device's own number. */
  #threads(job: LocalJob, device: Device): number {
    const { mesh } = this.#init
    const { threads }: { threads?: number; trainers?: unknown } = job.record.spec
    const cores = availableCores()
    if (threads === undefined) {
      const others = mesh.alive().flatMap(peer => (peer === mesh.peer ? [] : (mesh.capabilities(peer) ?? [])))
      return threadsOf(device, mesh.capabilities(mesh.peer)!, others)
    }
    if (threads > cores) {
      const message = `--threads ${threads} exceeds the cores that this node may use, so its trainer uses ${cores}`
      job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
    }
    return Math.min(threads, cores)
  }

  /** Handles a worker process that exited unexpectedly. `final` means that it will not be restarted. */
  #exited(job: LocalJob, slot: string, reason: string, final: boolean): void {
    const local = job.workers.get(slot)
    if (local === undefined) return
    job.add({ type: 'log', level: 'warn', message: reason, node: this.#init.mesh.peer })
    const { trainer } = local
    local.trainer = undefined
    const actor = this.#init.runtime.at(Coordinator, job.record.job)
    // If this call fails, the coordinator notices the missing heartbeats a little later.
    if (trainer !== undefined) actor.call('gone', final ? { trainer } : { trainer, reason }).catch(() => {})
    this.spares.release(local.device)
    if (!final) {
      this.spares.expect(local.device, job.record.owner, job.outline.runsScript === true)
      return
    }
    // Marking the slot as ineligible lets the job fail with this reason if no other slot can run it. If that call fails, the coordinator
    // starts another worker in the slot, whose failure is reported again.
    void this.dismiss(job, slot).then(() => actor.call('unfit', { slot, reason }).catch(() => {}))
  }
}

/** Returns where a node's workers listen, which is on any free port of its interfaces. */
export function workerAddresses(mesh: AgentContext['mesh']): string[] {
  return [...new Set(mesh.host.listening().map(anyPort))]
}

function anyPort(address: string): string {
  return address.replace(/\/tcp\/\d+.*$/, '/tcp/0')
}
