import { NotFoundError, OverloadedError } from '../../../common/index.ts'
import type { Device } from '../../../mesh/index.ts'
import { availableMemory } from '../../../native/index.ts'
import type { Needs } from '../definition.ts'

/** What a node has given to somebody until it is given back. */
export interface Lease {
  /** Ids of the devices. */
  devices: string[]
  release(): void
}

export interface LedgerInit {
  /** Ids and kinds of this node's devices. */
  devices(): Pick<Device, 'id' | 'kind' | 'uuid'>[]
  /** Bytes that actors may set aside together. @default what is free when the ledger is made */
  memory?: number
  /**
   * Keeps the other nodes of this machine, which offer the same GPUs, from one of them.
   *
   * @param uuid - the vendor's own id of it
   * @returns gives it back; undefined when another node has it
   */
  hold?: ((uuid: string) => (() => void) | undefined) | undefined
  /** What is free has changed. */
  onChange?(): unknown
}

/** Who holds what of one node: each device has one holder at most. Admits or refuses, and no view of others overrules it. */
export class Ledger {
  readonly #init: LedgerInit
  readonly #leases = new Set<Lease>()
  readonly #holders = new Map<string, string>()
  /** Bytes that actors may set aside together. */
  readonly memory: number
  #taken = 0

  constructor(init: LedgerInit) {
    this.#init = init
    this.memory = init.memory ?? availableMemory()
  }

  /** Devices that nobody holds. */
  free(): string[] {
    return this.#init
      .devices()
      .map(d => d.id)
      .filter(id => !this.#holders.has(id))
  }

  /** Who holds which device. */
  held(): Record<string, string> {
    return Object.fromEntries(Array.from(this.#holders, ([device, holder]) => [device, holder.slice(0, 256)]))
  }

  /**
   * Leases one device by its id.
   *
   * @param itself - the holder is a process that keeps the other nodes of this machine from the device by itself
   * @throws NotFoundError when there is none, OverloadedError when it is held
   */
  lease(device: string, holder: string, { itself = false } = {}): Lease {
    const found = this.#init.devices().find(d => d.id === device)
    if (found === undefined) throw new NotFoundError(`this node has no device ${device}`)
    const held = this.#holders.get(device)
    if (held !== undefined) throw new OverloadedError(`device ${device} is held by ${held}`)
    const free = itself ? () => {} : this.#hold(found)
    if (free === undefined) throw new OverloadedError(`device ${device} is held by another node of this machine`)
    return this.#take(new Map([[device, free]]), 0, holder)
  }

  /** Leases what an actor needs, all or nothing. @throws OverloadedError when it is not free */
  admit(needs: Needs, holder: string): Lease {
    const { devices: wanted, memory = 0 } = needs
    if (this.#taken + memory > this.memory) {
      throw new OverloadedError(`${holder} needs ${memory} bytes and ${Math.max(0, this.memory - this.#taken)} are left on this node`)
    }
    const devices = new Map<string, () => void>()
    const count = wanted === undefined ? 0 : (wanted.count ?? 1)
    for (const device of this.#init.devices()) {
      if (devices.size >= count) break
      if (device.kind !== wanted?.kind || this.#holders.has(device.id)) continue
      const free = this.#hold(device)
      if (free !== undefined) devices.set(device.id, free)
    }
    if (devices.size < count) {
      for (const free of devices.values()) free()
      throw new OverloadedError(`${holder} needs ${count} ${wanted?.kind} and ${devices.size} are free on this node`)
    }
    return this.#take(devices, memory, holder)
  }

  #hold({ uuid }: Pick<Device, 'uuid'>): (() => void) | undefined {
    const { hold } = this.#init
    return uuid === undefined || hold === undefined ? () => {} : hold(uuid)
  }

  /** @param devices - by id, what frees each for the other nodes of this machine */
  #take(devices: Map<string, () => void>, memory: number, holder: string): Lease {
    for (const id of devices.keys()) this.#holders.set(id, holder)
    this.#taken += memory
    if (devices.size > 0) this.#init.onChange?.()
    const lease: Lease = {
      devices: [...devices.keys()],
      release: () => {
        if (!this.#leases.delete(lease)) return
        for (const [id, free] of devices) {
          this.#holders.delete(id)
          free()
        }
        this.#taken -= memory
        if (devices.size > 0) this.#init.onChange?.()
      }
    }
    this.#leases.add(lease)
    return lease
  }

  /** The node has ended: what was not given back is free for the others of this machine. */
  close(): void {
    for (const lease of this.#leases) lease.release()
  }
}
