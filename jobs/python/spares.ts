/**
 * Keeps a spare Python process for each of a node's devices, with the leading imports of the device's latest script done.
 *
 * A trainer says what its successor would need. The node starts that process when a core is idle, or soon after the trainer has ended. The
 * next trainer of the same person asks for it, and gets it if their `SpareKey`s are equal. The spare then compares what its imports have
 * read with the present files. A spare serves one job, and is no fork, which would inherit threads and perhaps CUDA. It runs at the usual
 * priority, because a process without privileges could not raise a lower one for its job.
 */
import { type Clock, type Logger, repeat } from '../../common/index.ts'
import { type Activity, availableMemory, memoryLimit, ProcessTable, proportionalBytes, readActivity } from '../../native/index.ts'
import type { SpareStatus } from '../types.ts'
import { Spare } from './spare.ts'
import {
  awaitsIdleCore,
  DELAY_AFTER_JOB_MS,
  differenceOf,
  type MachineLoad,
  planSpares,
  SPARE_LIFETIME_MS,
  type SpareKey,
  type SpareRecipe,
  type SpareWish
} from './spare-core.ts'
import type { SpareAddress } from './supervisor.ts'

const CHECK_INTERVAL_MS = 250
/** The idle cores are the mean over this time, which begins again with each job, each end of one and each spare. */
const IDLE_WINDOW_MS = { duringJob: 4000, afterJob: 1000 }

export interface SparesInit {
  clock: Clock
  logger: Logger
  /** Once it is aborted, no spare is started. */
  stopping: AbortSignal
  /** @default this machine's */
  memory?(): Pick<MachineLoad, 'freeBytes' | 'totalBytes'>
  activity?(): Activity
}

/** A node's answer to a worker. `difference` says why a spare of the same person could not be used. */
export interface TakenSpare {
  address?: SpareAddress | undefined
  difference?: string | undefined
}

interface Wish extends SpareWish {
  owner: string | undefined
  recipe: SpareRecipe
  spare: Spare | undefined
}

export class Spares {
  readonly #init: SparesInit
  /** Both are by device. */
  readonly #wishes = new Map<string, Wish>()
  readonly #taken = new Map<string, Spare>()
  readonly #alive = new Set<Spare>()
  #stopChecks: (() => void) | undefined
  #window: { at: number; cpu: Activity['cpu'] } | undefined

  constructor(init: SparesInit) {
    this.#init = init
  }

  /** Notes what the next job on a device will need if it is like the one that runs there. */
  prepare(device: string, owner: string | undefined, recipe: SpareRecipe): void {
    const known = this.#wishes.get(device)
    // A script that starts again in its process asks again.
    if (this.#init.stopping.aborted || (known !== undefined && known.idleSince === undefined)) return
    this.#forget(device)
    this.#wishes.set(device, { owner, recipe, spare: undefined, idleSince: undefined, startedAt: undefined, hasTried: false })
    this.#window = undefined
    this.#stopChecks ??= repeat(this.#init.clock, CHECK_INTERVAL_MS, () => this.#check())
  }

  /** Notes that the worker on a device has ended. */
  release(device: string): void {
    this.#taken.get(device)?.end()
    this.#taken.delete(device)
    const wish = this.#wishes.get(device)
    if (wish === undefined || wish.idleSince !== undefined) return
    Object.assign(wish, { idleSince: this.#init.clock.now(), hasTried: false })
    this.#window = undefined
  }

  /** Notes that a worker is starting on a device. If it runs a script, a spare that is not due yet can import meanwhile. */
  expect(device: string, owner: string | undefined, runsScript = true): void {
    const wish = this.#wishes.get(device)
    if (wish?.idleSince === undefined) return
    if (wish.owner !== owner) this.#forget(device)
    else if (runsScript && wish.spare === undefined) wish.idleSince -= DELAY_AFTER_JOB_MS
    this.#check()
  }

  /** Gives a worker the spare of its device, or ends that spare if it does not fit. */
  async take(device: string, owner: string | undefined, key: SpareKey): Promise<TakenSpare> {
    const wish = this.#wishes.get(device)
    const spare = wish?.owner === owner ? wish?.spare : undefined
    const difference = spare && differenceOf(wish!.recipe, key)
    if (spare === undefined || difference !== undefined) {
      this.#forget(device)
      return { difference }
    }
    this.#wishes.delete(device)
    this.#taken.set(device, spare)
    return { address: await spare.address }
  }

  /** Returns the process that the worker on a device has taken over. It is the node's child, and not the worker's. */
  takenBy(device: string): number | undefined {
    const spare = this.#taken.get(device)
    return spare !== undefined && this.#alive.has(spare) ? spare.pid : undefined
  }

  async status(): Promise<SpareStatus[]> {
    const statuses: SpareStatus[] = []
    for (const [device, { spare, owner, recipe, idleSince, startedAt }] of [...this.#wishes]) {
      if (spare?.pid === undefined) continue
      const [family] = await new ProcessTable().families([spare.pid])
      statuses.push({
        device,
        ...(owner !== undefined && { owner }),
        script: String(recipe.settings['file']),
        pid: spare.pid,
        state: spare.isReady ? 'ready' : 'importing',
        memoryBytes: await proportionalBytes(family!),
        expiresInMs: Math.max(0, Math.round((idleSince ?? startedAt!) + SPARE_LIFETIME_MS - this.#init.clock.now()))
      })
    }
    return statuses
  }

  /** Call it when the node's workers have ended. */
  async close(): Promise<void> {
    this.#wishes.clear()
    this.#check()
    for (const spare of this.#alive) spare.end()
    await Promise.all([...this.#alive].map(({ ended }) => ended))
  }

  #check(): void {
    const { clock, stopping, memory = () => ({ freeBytes: availableMemory(), totalBytes: memoryLimit() }) } = this.#init
    const wishes = [...this.#wishes]
    const idleCores = this.#idleCores()
    // Reading the memory's limits would take a hundredth of a core from the job.
    if (wishes.length > 0 && wishes.every(([, wish]) => awaitsIdleCore(wish, idleCores))) return
    const load = { now: clock.now(), ...memory(), idleCores }
    const plan = planSpares([...this.#wishes.values()], load)
    for (const [index, [device, wish]] of wishes.entries()) {
      if (plan[index] === 'forget' || stopping.aborted) this.#forget(device)
      else if (plan[index] === 'end') this.#end(wish)
      else if (plan[index] === 'start') this.#start(device, wish)
    }
    if (this.#wishes.size > 0) return
    this.#stopChecks?.()
    this.#stopChecks = undefined
  }

  /** Returns 0 except at the end of a window. */
  #idleCores(): number {
    const { clock, activity = readActivity } = this.#init
    const [before, at] = [this.#window, clock.now()]
    const isAfterJob = [...this.#wishes.values()].some(({ idleSince, spare }) => idleSince !== undefined && spare === undefined)
    if (before !== undefined && at - before.at < IDLE_WINDOW_MS[isAfterJob ? 'afterJob' : 'duringJob']) return 0
    const { cpu } = activity()
    this.#window = { at, cpu }
    if (cpu === undefined || before?.cpu === undefined) return 0
    return cpu.cores - (1000 * (cpu.busySeconds - before.cpu.busySeconds)) / (at - before.at)
  }

  #start(device: string, wish: Wish): void {
    const { clock, logger } = this.#init
    const report = (reason: string): void => logger.info(`${device} gets no spare process for ${wish.recipe.settings['file']}: ${reason}`)
    let spare: Spare
    try {
      spare = new Spare(wish.recipe)
    } catch (error) {
      report((error as Error).message)
      this.#end(wish)
      return
    }
    Object.assign(wish, { spare, startedAt: clock.now() })
    this.#window = undefined
    this.#alive.add(spare)
    void spare.ended.then(reason => {
      this.#alive.delete(spare)
      if (wish.spare !== spare || this.#wishes.get(device) !== wish) return
      report(reason ?? 'it has ended')
      this.#end(wish)
    })
  }

  #end(wish: Wish): void {
    wish.spare?.end()
    Object.assign(wish, { spare: undefined, startedAt: undefined, hasTried: true })
  }

  #forget(device: string): void {
    this.#wishes.get(device)?.spare?.end()
    this.#wishes.delete(device)
  }
}
