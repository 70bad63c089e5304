import { GradmeshError, repeat } from '../../../common/index.ts'
import { matesOf } from '../../../jobs/records.ts'
import { scaledByLoad } from '../../../mesh/index.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import type { HaltMessage } from '../network/messages.ts'
import type { SessionInit } from '../session/session.ts'
import { committedProgress, type Generation, settleAt } from './generations-core.ts'

/** How long a part waits for the others to stop. They answer without waiting for their devices. */
const ANSWER_TIMEOUT_MS = 10_000
/** A part ignores the request until it has the state of the generation. */
const REQUEST_INTERVAL_MS = 500

type StopInit = Pick<SessionInit, 'run' | 'peers' | 'checkpoints' | 'clock'>

/**
 * Makes the parts of one replica write their last checkpoint at the same step. The part that its node asks stops and tells the others its
 * step, and they do the same. A part that has only prepared the highest of these steps then applies it.
 */
export class PartStop {
  readonly #init: StopInit
  readonly #generation: Generation
  /** The step at which each part has stopped, this one included. */
  readonly #steps = new Map<string, PromiseWithResolvers<number>>()

  /** @param generation - the generation whose state the trainer holds */
  constructor(init: StopInit, generation: Generation) {
    this.#init = init
    this.#generation = generation
    for (const { trainer } of matesOf(generation.whole, generation.self)) this.#steps.set(trainer, Promise.withResolvers())
  }

  /** Whether the trainer has its state, and belongs to a replica whose other parts it can reach. */
  get isPossible(): boolean {
    return this.#steps.size > 0 && this.#generation.hasState && this.#init.run.initialised && this.#lostMate() === undefined
  }

  /** Returns whether the message comes from another part of this replica, so that this one has to stop too. */
  received(from: string, { generation, step }: HaltMessage): boolean {
    if (generation !== this.#generation.record.generation || !this.#steps.has(from)) return false
    this.#steps.get(from)!.resolve(step)
    return true
  }

  /**
   * Writes this part's file, and waits for those of the others. Call it once, after the trainer has been frozen for good.
   *
   * @throws GradmeshError if another part does not stop, or is lost before it has written its file
   */
  async save(): Promise<{ name: string; step: number }> {
    const { run, peers, checkpoints } = this.#init
    const step = await this.#highestStep()
    await checkpoints.stateReleased()
    if (!settleAt(run, step)) throw new GradmeshError(`this part of the model cannot reach step ${step}, at which another has stopped`)
    const written = await checkpoints.write(synchronousManifestFields(this.#generation.record))
    const lost = new AbortController()
    const watch = () => {
      const mate = this.#lostMate()
      if (mate !== undefined) lost.abort(new GradmeshError(`trainer ${mate} was lost before it had written its part of the model`))
    }
    peers.on('change', watch)
    watch()
    await checkpoints.partSaver!.complete(lost.signal)
    return written
  }

  async #highestStep(): Promise<number> {
    const { run, peers, clock } = this.#init
    const own = { type: 'halt', generation: this.#generation.record.generation, step: committedProgress(run).step } as const
    const tell = () => {
      for (const mate of this.#mates()) peers.send(mate, own)
    }
    this.received(peers.self, own)
    tell()
    const { promise: late, reject } = Promise.withResolvers<never>()
    const cancels = [
      repeat(clock, REQUEST_INTERVAL_MS, tell),
      clock.setTimer(scaledByLoad(ANSWER_TIMEOUT_MS), () => reject(new GradmeshError('another part of the model has not stopped in time')))
    ]
    try {
      return Math.max(...(await Promise.race([late, Promise.all([...this.#steps.values()].map(({ promise }) => promise))])))
    } finally {
      for (const cancel of cancels) cancel()
    }
  }

  #mates(): string[] {
    return [...this.#steps.keys()].filter(trainer => trainer !== this.#generation.self)
  }

  #lostMate(): string | undefined {
    return this.#mates().find(mate => this.#init.peers.channel(mate) === undefined)
  }
}
