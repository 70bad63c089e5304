// Keeps jobs and actors off the GPUs whose memory other programs have filled.
import { type Clock, InvalidParametersError, type Logger, repeat } from '../common/index.ts'
import { bytes } from '../common/text/index.ts'
import { OTHER_PROGRAM } from '../jobs/types.ts'
import { type Device, type GpuUse, measureGpus, usable } from '../mesh/index.ts'

const CHECK_INTERVAL_MS = 5000
const DEFAULT_FULL_PERCENT = 80

export interface FullGpusInit {
  devices: readonly Device[]
  /** A GPU is full if more than this percentage of its memory is in use. */
  percent: number
  leases: { free(): string[]; lease(device: string, holder: string, options: { itself: boolean }): { release(): void } }
  measure(): Promise<Map<string, GpuUse>>
  logger: Logger
}

/** @throws InvalidParametersError if the variable is not a percentage */
export function fullGpuPercent(text = process.env['GRADMESH_FULL_GPU_PERCENT']): number {
  const percent = text ? Number(text) : DEFAULT_FULL_PERCENT
  if (percent >= 1 && percent <= 100) return percent
  throw new InvalidParametersError(`GRADMESH_FULL_GPU_PERCENT is '${text}'; set it to a number from 1 to 100`)
}

/** Orders devices for a node that offers only the first few. */
export async function fullGpusLast(devices: Device[]): Promise<Device[]> {
  if (devices.filter(({ kind }) => kind === 'gpu').length < 2) return devices
  const [uses, percent] = [await measureGpus(), fullGpuPercent()]
  const rank = ({ uuid = '', memory }: Device) => Number(exceeds(uses.get(uuid)?.memoryBytes ?? 0, memory, percent))
  return devices.toSorted((a, b) => rank(a) - rank(b))
}

function exceeds(usedBytes: number, memory: number | undefined, percent: number): boolean {
  return memory !== undefined && usedBytes > (memory * percent) / 100
}

/** Leases each full GPU on behalf of the program that has filled it, so that the queue and the actors see it as taken. */
export class FullGpus {
  readonly #init: FullGpusInit
  readonly #leases = new Map<string, { release(): void }>()
  /** The GPUs that this node was using at the previous check. The driver may need a moment to free their memory. */
  #recent = new Set<string>()
  #isChecking = false
  #isStopped = false

  constructor(init: FullGpusInit) {
    this.#init = init
  }

  /** Checks periodically. Returns a function that ends that. */
  watch(clock: Clock): () => void {
    const cancel = repeat(clock, CHECK_INTERVAL_MS, () => {
      this.check().catch(error => this.#init.logger.warn(`cannot tell which GPUs are full: ${error.message}`))
    })
    return () => {
      this.#isStopped = true
      cancel()
    }
  }

  async check(): Promise<void> {
    if (this.#isChecking) return
    const gpus = usable(this.#init.devices).filter(({ uuid, memory }) => uuid?.startsWith('GPU-') && memory !== undefined)
    const idle = gpus.filter(({ id }) => this.#isIdle(id) && !this.#recent.has(id))
    this.#recent = new Set(gpus.map(({ id }) => id).filter(id => !this.#isIdle(id)))
    if (idle.length === 0) return
    this.#isChecking = true
    const uses = await this.#init.measure().finally(() => {
      this.#isChecking = false
    })
    // A trainer may have started meanwhile.
    for (const gpu of idle) if (!this.#isStopped && this.#isIdle(gpu.id)) this.#update(gpu, uses.get(gpu.uuid!)?.memoryBytes)
  }

  #isIdle(id: string): boolean {
    return this.#leases.has(id) || this.#init.leases.free().includes(id)
  }

  #update({ id, memory }: Device, usedBytes: number | undefined): void {
    const { leases, percent, logger } = this.#init
    if (usedBytes === undefined) return
    const isFull = exceeds(usedBytes, memory, percent)
    if (isFull === this.#leases.has(id)) return
    if (isFull) {
      this.#leases.set(id, leases.lease(id, OTHER_PROGRAM, { itself: true }))
      logger.warn(`${id} takes no jobs while another program uses ${bytes(usedBytes)} of its ${bytes(memory!)}`)
    } else {
      this.#leases.get(id)!.release()
      this.#leases.delete(id)
      logger.info(`${id} has free memory again, and takes jobs`)
    }
  }
}
