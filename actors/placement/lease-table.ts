import { NotFoundError, OverloadedError } from '../../common/index.ts'
import type { Device } from '../../mesh/index.ts'
import { availableMemory } from '../../native/index.ts'
import type { Needs } from '../definition.ts'

/** Resources of a node that are reserved for one holder until it releases them. */
export interface Lease {
  /** Ids of the devices. */
  devices: string[]
  release(): void
}

export interface LeaseTableInit {
  /** Ids and kinds of this node's devices. */
  devices(): Pick<Device, 'id' | 'kind' | 'uuid'>[]
  /** The total bytes that actors may reserve. @default the memory that is free when the table is created */
  memory?: number
  /**
   * Locks a GPU against the other nodes on this machine, which offer the same GPUs.
   *
   * @param uuid - the vendor's id of the GPU
   * @returns a function that unlocks it, or undefined if another node holds it
   */
  hold?: ((uuid: string) => (() => void) | undefined) | undefined
  /** Called when a device is leased or released. */
  onChange?(): unknown
}

/** The lease table of one node. Each device has at most one holder, and this table decides regardless of what other nodes believe. */
export class LeaseTable {
  readonly #init: LeaseTableInit
  /** The bytes that each lease has reserved. */
  readonly #leases = new Map<Lease, number>()
  readonly #holders = new Map<string, string>()
  /** The total bytes that actors may reserve. */
  readonly memory: number
  #taken = 0

  constructor(init: LeaseTableInit) {
    this.#init = init
    this.memory = init.memory ?? availableMemory()
  }

  /** Returns the ids of the devices that are not leased. */
  free(): string[] {
    return this.#init
      .devices()
      .map(d => d.id)
      .filter(id => !this.#holders.has(id))
  }

  /** Returns the holder of each leased device. */
  held(): Record<string, string> {
    return Object.fromEntries(Array.from(this.#holders, ([device, holder]) => [device, holder.slice(0, 256)]))
  }

  /**
   * Leases one device by its id.
   *
   * @param itself - the holder is a process that locks the device against the other nodes on this machine by itself
   * @throws NotFoundError if there is no such device, OverloadedError if it is already leased
   */
  lease(device: string, holder: string, { itself = false } = {}): Lease {
    const found = this.#init.devices().find(d => d.id === device)
    if (found === undefined) throw new NotFoundError(`this node has no device ${device}`)
    const held = this.#holders.get(device)
    if (held !== undefined) throw new OverloadedError(`device ${device} is held by ${held}`)
    const unlock = itself ? () => {} : this.#hold(found)
    if (unlock === undefined) throw new OverloadedError(`device ${device} is held by another node of this machine`)
    return this.#take(new Map([[device, unlock]]), 0, holder)
  }

  /**
   * Leases all the resources that an actor needs, or none of them.
   *
   * @param only - the id of the one device to lease, instead of any that meet the needs
   * @throws OverloadedError if they are not free
   */
  admit(needs: Needs, holder: string, only?: string): Lease {
    const { devices: wanted, memory = 0 } = needs
    if (this.#taken + memory > this.memory) {
      throw new OverloadedError(`${holder} needs ${memory} bytes and ${Math.max(0, this.memory - this.#taken)} are left on this node`)
    }
    const devices = new Map<string, () => void>()
    const { count, suitable } = this.#devicesFor(needs, only)
    for (const device of suitable) {
      if (devices.size >= count) break
      if (this.#holders.has(device.id)) continue
      const unlock = this.#hold(device)
      if (unlock !== undefined) devices.set(device.id, unlock)
    }
    if (devices.size < count) {
      for (const unlock of devices.values()) unlock()
      throw new OverloadedError(`${holder} needs ${count} ${only ?? wanted?.kind} and ${devices.size} are free on this node`)
    }
    return this.#take(devices, memory, holder)
  }

  /** Returns the first of `holders` whose leases are in the way of {@link admit}, or undefined if it would fail even without all of them. */
  toRelease<T extends { lease: Lease }>(needs: Needs, holders: readonly T[], only?: string): T[] | undefined {
    const { count, suitable } = this.#devicesFor(needs, only)
    let missingDevices = count - suitable.filter(device => this.#isAvailable(device)).length
    let missingBytes = this.#taken + (needs.memory ?? 0) - this.memory
    const chosen = holders.filter(({ lease }) => {
      const devices = suitable.filter(({ id }) => lease.devices.includes(id)).length
      const bytes = this.#leases.get(lease) ?? 0
      if (Math.min(devices, missingDevices) <= 0 && Math.min(bytes, missingBytes) <= 0) return false
      missingDevices -= devices
      missingBytes -= bytes
      return true
    })
    return missingDevices > 0 || missingBytes > 0 ? undefined : chosen
  }

  #devicesFor({ devices: wanted }: Needs, only: string | undefined): { count: number; suitable: Pick<Device, 'id' | 'uuid'>[] } {
    const count = wanted === undefined && only === undefined ? 0 : (wanted?.count ?? 1)
    return { count, suitable: this.#init.devices().filter(({ id, kind }) => (only === undefined ? kind === wanted?.kind : id === only)) }
  }

  #isAvailable(device: Pick<Device, 'id' | 'uuid'>): boolean {
    const unlock = this.#holders.has(device.id) ? undefined : this.#hold(device)
    unlock?.()
    return unlock !== undefined
  }

  #hold({ uuid }: Pick<Device, 'uuid'>): (() => void) | undefined {
    const { hold } = this.#init
    return uuid === undefined || hold === undefined ? () => {} : hold(uuid)
  }

  /** @param devices - for each device id, the function that unlocks it for the other nodes on this machine */
  #take(devices: Map<string, () => void>, memory: number, holder: string): Lease {
    for (const id of devices.keys()) this.#holders.set(id, holder)
    this.#taken += memory
    if (devices.size > 0) this.#init.onChange?.()
    const lease: Lease = {
      devices: [...devices.keys()],
      release: () => {
        if (!this.#leases.delete(lease)) return
        for (const [id, unlock] of devices) {
          this.#holders.delete(id)
          unlock()
        }
        this.#taken -= memory
        if (devices.size > 0) this.#init.onChange?.()
      }
    }
    this.#leases.set(lease, memory)
    return lease
  }

  /** Releases all remaining leases when the node stops, so that other nodes on this machine can use the devices. */
  close(): void {
    for (const lease of this.#leases.keys()) lease.release()
  }
}
