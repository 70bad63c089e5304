import { InvalidParametersError, UnreachableError } from '../../common/index.ts'
import { usable } from '../../mesh/index.ts'
import type { Activations, Kind, RuntimeContext } from '../activation/index.ts'
import { type Address, formatAddress, parseAddress } from '../address.ts'
import { type LeaseTable, meets, type Places } from '../placement/index.ts'
import { deviceKey, parseDeviceKey } from './key.ts'

const SCAN_INTERVAL_MS = 500
/** An actor that fails to start is tried again after a delay that doubles up to this limit. */
const MAX_RETRY_DELAY_MS = 60_000

/** What the job queue says about this node's devices. */
export interface DevicePlan {
  /** Whether the operator has drained this node. */
  isDrained(): boolean
  /** Whether a job is about to lease the device, for example while its trainer is replaced. */
  isPlanned(device: string): boolean
  /** Whether a job that has fewer devices than it asks for could use this one. */
  isWanted(device: string): boolean
}

export interface DeviceActorsInit extends RuntimeContext {
  activations: Activations
  leases: LeaseTable
  places: Places
  plan: DevicePlan | undefined
  /** The names of all registered and deployed actor types. */
  types(): string[]
}

/** What has become of one actor under one deployment of its code. */
interface Attempt {
  kind: Kind
  isFinished: boolean
  failures: number
  retryAt: number
}

/** Starts an actor on each free device of this node, for the types with `placement: 'each-device'`. Each node decides for itself. */
export class DeviceActors {
  readonly #init: DeviceActorsInit
  readonly #attempts = new Map<string, Attempt>()
  readonly #timer = setInterval(() => this.scan(), SCAN_INTERVAL_MS).unref()

  constructor(init: DeviceActorsInit) {
    this.#init = init
  }

  close(): void {
    clearInterval(this.#timer)
  }

  /** Starts the actors that are missing, or ends all of them if the node is drained. */
  scan(): void {
    const { types, kind: kindOf, leases, places, plan, self, logger } = this.#init
    const spare = this.#offerSpareDevices()
    if (places.draining || plan?.isDrained()) {
      this.#endAll()
      return
    }
    for (const actor of types()) {
      const kind = kindOf(actor)
      if (kind?.definition.placement !== 'each-device') continue
      for (const device of [...leases.free(), ...spare]) {
        const target = { actor, key: deviceKey(self, device) }
        if (!this.#fits(target, kind) || !this.#isDue(target, kind) || plan?.isPlanned(device)) continue
        try {
          this.start(target, kind)
        } catch (error) {
          // It waits to be restarted after a crash, or another node of this machine holds the GPU.
          logger.debug(`cannot start ${formatAddress(target)} yet: ${(error as Error).message}`)
        }
      }
    }
  }

  /** Ends the idle workers of maps whose devices a job wants. Returns the devices of the other idle workers. */
  #offerSpareDevices(): string[] {
    const { activations, plan, logger } = this.#init
    return activations.workerLeases.spare().flatMap(({ name, lease }) => {
      if (!plan?.isDrained() && !lease.devices.some(device => plan?.isWanted(device))) return lease.devices
      activations.end(name).catch(error => logger.warn(`${name} did not end cleanly: ${error.message}`))
      return []
    })
  }

  /** @throws if the key names no suitable device of this node, or if the activation is refused */
  start(target: Address, kind: Kind): void {
    const { activations, clock, actorLogger, logger } = this.#init
    if (!this.#fits(target, kind)) throw this.absence(target)
    const name = formatAddress(target)
    const known = this.#attempts.get(name)
    // A new deployment begins from the start where the previous one has finished.
    if (known?.isFinished) activations.passivated.take(name)
    const attempt = known?.kind === kind ? known : { kind, isFinished: false, failures: 0, retryAt: 0 }
    this.#attempts.set(name, attempt)
    activations.activate(target, kind, 0, true).created.catch(error => {
      const delayMs = Math.min(MAX_RETRY_DELAY_MS, 1000 * 2 ** attempt.failures++)
      attempt.retryAt = clock.now() + delayMs
      actorLogger(target, logger).warn(`${name} failed to start and is tried again in ${delayMs / 1000} s: ${error.message}`)
    })
  }

  /** Notes that an actor has ended by its own choice, so that it leaves its device to others. */
  finished(name: string): void {
    const attempt = this.#attempts.get(name)
    if (attempt !== undefined) attempt.isFinished = true
  }

  /** Returns the error for a call to a per-device actor that is not active. Only its node starts it, never a call. */
  absence(target: Address): Error {
    const { mesh, self } = this.#init
    const place = parseDeviceKey(target.key)
    if (place === undefined) {
      return new InvalidParametersError(
        `${target.actor} runs on each device, so ${JSON.stringify(target.key)} is none of its keys; take one from peers() or mesh actors`
      )
    }
    const actor = `the actor ${target.actor} on ${place.device} of ${mesh.hostName(place.node)}`
    if (place.node !== self) return new UnreachableError(`${actor} is gone with its node`)
    const isFinished = this.#attempts.get(formatAddress(target))?.isFinished
    return new UnreachableError(`${actor} ${isFinished ? 'has finished' : 'is not running'}`)
  }

  #fits({ key }: Address, { definition: { needs = {} } }: Kind): boolean {
    const { mesh, self } = this.#init
    const capabilities = mesh.capabilities(self)
    const device = usable(capabilities?.devices ?? []).find(({ id }) => key === deviceKey(self, id))
    return device !== undefined && device.kind === (needs.devices?.kind ?? device.kind) && meets(capabilities, needs)
  }

  #isDue(target: Address, kind: Kind): boolean {
    const name = formatAddress(target)
    if (this.#init.activations.get(name) !== undefined) return false
    const attempt = this.#attempts.get(name)
    return attempt?.kind !== kind || (!attempt.isFinished && attempt.retryAt <= this.#init.clock.now())
  }

  #endAll(): void {
    const { activations, actorLogger, logger } = this.#init
    for (const name of this.#attempts.keys()) {
      if (activations.get(name) === undefined) continue
      actorLogger(parseAddress(name), logger).info(`${name} ends because its node is drained`)
      activations.end(name).catch(error => logger.warn(`${name} did not end cleanly: ${error.message}`))
    }
  }
}
