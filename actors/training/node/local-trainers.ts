import { DeadlineError, NotFoundError } from '../../../common/index.ts'
import type { DataFolders } from '../../../datasets/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Lease, Runtime } from '../../runtime/index.ts'
import { Coordinator } from '../actors.ts'
import { pinnedTo } from '../engines/probe.ts'
import { slotName } from '../job/members.ts'
import { jobRecord, type VoterReport } from '../job/records.ts'
import type { FabricChoice } from '../service-types.ts'
import { type FrozenState, Trainer } from '../trainer/definition.ts'
import type { BulkPorts } from '../trainer/network/bulk-ports.ts'
import type { Files } from './files/file-exchange.ts'
import { holderOf } from './job-queue.ts'
import type { LocalJob } from './local-job.ts'

/** A trainer stands still at once; one that does not say so is ended, so that it certainly stands still, ms. */
const FREEZE_DEADLINE = 1500
/** A trainer that leaves may hand on what it holds for so long, ms. */
export const LEAVING = 15_000

export interface LocalTrainersInit {
  mesh: Mesh
  runtime: Runtime
  files: Files
  data: DataFolders
  /** Multiaddrs by which others reach this machine. */
  announce?: string[]
  bulkPorts?: BulkPorts
  fabrics?: FabricChoice[]
}

/** The trainer processes of this node. The node's ledger gives each a device of its own, which no actor has either. */
export class LocalTrainers {
  readonly #init: LocalTrainersInit
  /** By the device's id. */
  readonly #leases = new Map<string, Lease>()
  #closed = false

  constructor(init: LocalTrainersInit) {
    this.#init = init
  }

  /** Nothing is started any more. */
  close(): void {
    this.#closed = true
  }

  /**
   * Starts a trainer of `job` on a device.
   *
   * @throws OverloadedError when the device is held, NotFoundError when there is none or the job is over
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
      if (job.result !== undefined || this.#closed) throw new NotFoundError(`job ${id} is over here`)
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
   * Stops the trainer in `slot` for good and frees its device.
   *
   * @param leaves - the job goes on without it: it first hands on what it alone holds
   */
  async dismiss(job: LocalJob, slot: string, leaves = false): Promise<void> {
    const local = job.trainers.get(slot)
    if (leaves && local?.host.ready) await local.host.call('leave', null, this.#init.mesh.peer, { deadline: LEAVING }).catch(() => {})
    // Somebody else may have dismissed it meanwhile.
    if (local === undefined || job.trainers.get(slot) !== local) return
    job.trainers.delete(slot)
    await this.#init.runtime.stop(Trainer, `${job.record.job}/${slot}`)
    this.#release(local.device)
  }

  /** Makes the job's trainers stand still in every generation below this one, and says how far they came. */
  async freeze(job: LocalJob, generation: number): Promise<VoterReport> {
    const reports = await Promise.all(
      [...job.trainers.values()].map(async ({ host }) => {
        if (!host.ready) return undefined
        const { pid } = host
        try {
          await host.call('freeze', generation, this.#init.mesh.peer, { deadline: FREEZE_DEADLINE })
          // It stands still by now: how long it takes to tell with what depends on the model.
          return (await host.call('frozen', null, this.#init.mesh.peer, { deadline: Number.POSITIVE_INFINITY })) as FrozenState
        } catch (error) {
          const hung = `it hung and was killed: it did not answer within ${FREEZE_DEADLINE / 1000} s when its group changed`
          // A process that has ended by itself has a better reason, and its successor must not be killed in its place.
          if (host.pid === pid) host.crash(error instanceof DeadlineError ? hung : `it could not pause: ${(error as Error).message}`)
          return undefined
        }
      })
    )
    return { trainers: reports.filter(r => r !== undefined) }
  }

  /** A trainer's process ended by itself. */
  #exited(job: LocalJob, slot: string, reason: string, final: boolean): void {
    const local = job.trainers.get(slot)
    if (local === undefined) return
    job.add({ type: 'log', level: 'warn', message: reason, node: this.#init.mesh.peer })
    const { trainer } = local
    local.trainer = undefined
    const actor = this.#init.runtime.at(Coordinator, job.record.job)
    // A job whose actor does not hear it now misses the trainer's signs of life a little later.
    if (trainer !== undefined) actor.call('gone', final ? { trainer } : { trainer, reason }).catch(() => {})
    if (!final) return
    // Given up: the job is told that this slot cannot serve it, so that it fails with the reason where no other can.
    void this.dismiss(job, slot).then(() => actor.call('unfit', { slot, reason }).catch(() => {}))
  }

  #release(device: string): void {
    this.#leases.get(device)?.release()
    this.#leases.delete(device)
  }
}

/** Where trainers listen: on the interfaces of their node. */
function interfaces(mesh: Mesh): string[] {
  return [...new Set(mesh.host.listening().map(anyPort))]
}

function anyPort(address: string): string {
  return address.replace(/\/tcp\/\d+.*$/, '/tcp/0')
}
