import { cpus } from 'node:os'

/** A copy takes about 5 ms of CPU time for each megabyte at its two ends, so this is about 2.5 % of one machine. */
const BYTES_PER_CORE_MS = 5000
/** The budget holds at least this much, so small files are never delayed. */
const BURST_BYTES = 128 * 2 ** 20
/** The machine is busy if the other processes leave less than this part of a core. */
const MIN_SPARE_CORES = 0.75
/** A shorter interval would take the pause between two steps for an idle machine. */
const SAMPLE_INTERVAL_MS = 3000

export interface CpuSample {
  cores: number
  /** The time for which the cores have been idle or have run this process. */
  spareMs: number
}

/** Limits the copies that nobody waits for while other processes need all cores, as they do when a model trains on the CPU. */
export class CpuBudget {
  readonly #now: () => number
  readonly #sample: () => CpuSample
  #last: CpuSample & { at: number }
  #isBusy = false
  #bytes = BURST_BYTES

  constructor(now: () => number = () => performance.now(), sample: () => CpuSample = sampleCpus) {
    this.#now = now
    this.#sample = sample
    this.#last = { ...sample(), at: now() }
  }

  isOpen(): boolean {
    const at = this.#now()
    const elapsedMs = at - this.#last.at
    if (elapsedMs >= SAMPLE_INTERVAL_MS) {
      const { cores, spareMs } = this.#sample()
      this.#isBusy = cores > 0 && spareMs - this.#last.spareMs < MIN_SPARE_CORES * elapsedMs
      const rate = cores * BYTES_PER_CORE_MS
      this.#bytes = Math.min(Math.max(BURST_BYTES, rate * SAMPLE_INTERVAL_MS), this.#bytes + rate * elapsedMs)
      this.#last = { cores, spareMs, at }
    }
    return !this.#isBusy || this.#bytes > 0
  }

  spend(bytes: number): void {
    if (this.#isBusy) this.#bytes -= bytes
  }
}

/** A system that does not tell has no cores here. */
function sampleCpus(): CpuSample {
  const cores = cpus()
  const { user, system } = process.cpuUsage()
  return { cores: cores.length, spareMs: cores.reduce((sum, { times }) => sum + times.idle, 0) + (user + system) / 1000 }
}
