import type { Engine } from '../../engines/engine.ts'
import type { JobRecord } from '../../job/records.ts'
import { strategyNamed } from '../../strategies/index.ts'
import type { DeviceSync } from './device-sync.ts'
import type { Watchdog } from './watchdog.ts'

interface Run {
  job: JobRecord
  engine: Engine
  device: DeviceSync
  watchdog: Watchdog
  progress: { step: number }
  finished: boolean
  hash(parametersOnly?: boolean): Promise<string>
}

const DEVICE_PREFIX = 'device:'
/** The answer of a script whose device is full, or whose pass has failed. */
export const NO_DIGEST = '0'.repeat(16)

/** Whether a hash comes from a device. The trainers that have voted with it need not have their state on the host. */
export function isDeviceHash(hash: string): boolean {
  return hash.startsWith(DEVICE_PREFIX)
}

/** Gives a run's state the hash that stands for it in a vote. Scripts on GPUs need no copy to the host for that. */
export class StateName {
  /** Whether all members of the generation can hash on their devices, so that their votes can be compared. */
  isOnDevices = false
  /** The state with which the run's latest generation has begun. Clear it before that state is replaced. */
  start: { step: number; hash: string } | undefined
  readonly #run: Run

  constructor(run: Run) {
    this.#run = run
  }

  async forVote(): Promise<string> {
    const { progress, engine, device, watchdog } = this.#run
    const { start } = this
    // A script that has just received a state may not have loaded it yet.
    if (start?.step === progress.step) return isDeviceHash(start.hash) ? start.hash : await this.#onHost()
    if (!(start && this.isOnDevices && engine.script?.sharedState)) return await this.#onHost()
    await device.idle()
    // A script that has left its loops answers no such request.
    const digest = this.#run.finished ? NO_DIGEST : await watchdog.watch('hashing its state', engine.device.resident!.digest!())
    return digest === NO_DIGEST ? await this.#onHost() : DEVICE_PREFIX + digest
  }

  /** Returns the hash to compare with one that a vote has chosen. */
  like(chosen: string): Promise<string> {
    return isDeviceHash(chosen) ? this.forVote() : this.#onHost()
  }

  #onHost(): Promise<string> {
    return this.#run.hash(strategyNamed(this.#run.job.spec.strategy).rounds)
  }
}
