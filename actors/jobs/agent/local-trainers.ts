import { DeadlineError, NotFoundError } from '../../../common/index.ts'
import type { DataFolders } from '../../../datasets/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Lease, Runtime } from '../../runtime/index.ts'
import { pinnedTo } from '../../training/engines/probe.ts'
import { jobRecord } from '../../training/job/records.ts'
import type { FabricChoice } from '../../training/service-types.ts'
import { type FrozenState, Trainer } from '../../training/trainer/definition.ts'
import type { BulkPorts } from '../../training/trainer/network/bulk-ports.ts'
import { Coordinator } from '../actors.ts'
import { slotName } from '../coordinator/members.ts'
import type { Files } from '../files/file-exchange.ts'
import { holderOf } from '../queue/job-queue.ts'
import type { VoterReport } from '../records.ts'
import type { LocalJob } from './local-job.ts'

/** A healthy trainer freezes at once. One that does not confirm in this time is killed, which guarantees that it takes no more steps. */
const FREEZE_TIMEOUT_MS = 1500
/** How long a leaving trainer may take to hand over its state. */
export const LEAVE_TIMEOUT_MS = 15_000

export interface LocalTrainersInit {
  mesh: Mesh
  runtime: Runtime
  files: Files
  data: DataFolders
  /** The multiaddrs at which other nodes reach this machine. */
  announce?: string[]
  bulkPorts?: BulkPorts
  fabrics?: FabricChoice[]
}

/** Starts, freezes and stops this node's trainer processes. Each one leases a device, which no other trainer or actor can then use. */
export class LocalTrainers {
  readonly #init: LocalTrainersInit
  /** The leases by device id. */
  readonly #leases = new Map<string, Lease>()
  #closed = false

  constructor(init: LocalTrainersInit) {
    this.#init = init
  }

  /** Prevents further trainers from starting. */
  close(): void {
    this.#closed = true
  }

  /**
   * Starts a trainer of `job` on a device.
   *
   * @throws OverloadedError if the device is leased, or NotFoundError if the device does not exist or the job has ended
   */
  async start(job: LocalJob, slot: string, device: string): Promise<void> {
    const { mesh, runtime, data, announce, bulkPorts, fabrics, files } = this.#init
    const id = job.record.job
    if (job.trainers.has(slot)) return
    const found = mesh.capabilities(mesh.peer)?.devices.find(d => d.id === device)
    if (found === undefined || slotName({ node: mesh.peer, device }) !== slot) throw new NotFoundError(`this node has no device ${device}`)
    this.#leases.set(device, runtime.ledger.lease(device, holderOf(id), { itself: true }))
    try {
      await files.fetchModel(job)
      const resume = await files.resumePaths(job)
      if (job.result !== undefined || this.#closed) throw new NotFoundError(`job ${id} has ended, or this node is closing`)
      const provider = found.kind === 'cpu' ? 'cpu' : (found.providers.find(p => p !== 'cpu') ?? 'cpu')
      const host = runtime.spawn(
        Trainer,
        `${id}/${slot}`,
        {
          job: jobRecord.encode(job.record),
          slot,
          provider,
          data,
          folder: job.folder,
          listen: interfaces(mesh),
          ...(announce === undefined ? {} : { announce: announce.map(anyPort) }),
          ...(found.kind === 'gpu' && found.uuid !== undefined ? { gpu: found.uuid } : {}),
          ...(bulkPorts === undefined ? {} : { bulkPorts }),
          ...(fabrics === undefined ? {} : { fabrics }),
          ...(resume === undefined ? {} : { resume })
        },
        {
          env: pinnedTo(found),
          onExit: (reason, final) => this.#exited(job, slot, reason, final)
        }
      )
      job.trainers.set(slot, { slot, device, trainer: undefined, host })
    } catch (error) {
      this.#release(device)
      throw error
    }
  }

  /**
   * Stops the trainer in `slot` without restarting it, and releases its device.
   *
   * @param leaves - the job continues without this trainer, so it first hands over the state that no other trainer holds
   */
  async dismiss(job: LocalJob, slot: string, leaves = false): Promise<void> {
    const local = job.trainers.get(slot)
    // If the handover fails, the trainer is stopped anyway and the job recovers as it does after a crash.
    if (leaves && local?.host.ready)
      await local.host.call('leave', null, this.#init.mesh.peer, { deadline: LEAVE_TIMEOUT_MS }).catch(() => {})
    // Another caller may have stopped the trainer meanwhile.
    if (local === undefined || job.trainers.get(slot) !== local) return
    job.trainers.delete(slot)
    await this.#init.runtime.stop(Trainer, `${job.record.job}/${slot}`)
    this.#release(local.device)
  }

  /** Freezes the job's local trainers in every generation before this one, and returns their progress. */
  async freeze(job: LocalJob, generation: number): Promise<VoterReport> {
    const reports = await Promise.all(
      [...job.trainers.values()].map(async ({ host }) => {
        if (!host.ready) return undefined
        const { pid } = host
        try {
          await host.call('freeze', generation, this.#init.mesh.peer, { deadline: FREEZE_TIMEOUT_MS })
          // The trainer is frozen by now. Hashing its state takes time that depends on the model, so this call has no timeout.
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

  /** Handles a trainer process that exited unexpectedly. `final` means that it will not be restarted. */
  #exited(job: LocalJob, slot: string, reason: string, final: boolean): void {
    const local = job.trainers.get(slot)
    if (local === undefined) return
    job.add({ type: 'log', level: 'warn', message: reason, node: this.#init.mesh.peer })
    const { trainer } = local
    local.trainer = undefined
    const actor = this.#init.runtime.at(Coordinator, job.record.job)
    // If this call fails, the coordinator notices the missing heartbeats a little later.
    if (trainer !== undefined) actor.call('gone', final ? { trainer } : { trainer, reason }).catch(() => {})
    if (!final) return
    // Marking the slot as ineligible lets the job fail with this reason if no other slot can run it. If that call fails, the coordinator
    // starts another trainer in the slot, whose failure is reported again.
    void this.dismiss(job, slot).then(() => actor.call('unfit', { slot, reason }).catch(() => {}))
  }

  #release(device: string): void {
    this.#leases.get(device)?.release()
    this.#leases.delete(device)
  }
}

/** Returns the addresses that trainers listen on: any free port on the interfaces of their node. */
function interfaces(mesh: Mesh): string[] {
  return [...new Set(mesh.host.listening().map(anyPort))]
}

function anyPort(address: string): string {
  return address.replace(/\/tcp\/\d+.*$/, '/tcp/0')
}
