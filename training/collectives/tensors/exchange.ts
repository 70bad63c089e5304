// For gradients of 16 bits, each rank sends slice j to rank j, so that the sum is rounded only once. The native collective does that for up
// to 32 ranks. Larger groups and sparse gradients use the channels, which give the same bits.
//
// With the hierarchical algorithm, each node sums a bucket in float32, and the nodes' first ranks then sum it in its own type or through
// the job's codec (dense-sum.ts). A dense gradient thus crosses a machine's link as it would with one trainer there.
//
// A tensor that has no gradient on any rank is not sent. Values of 16 bits are added in float32. A sparse gradient travels as each rank's
// rows, unless the dense tensor is smaller.
//
// If a script changes a gradient that has already been sent, all ranks sum that step's gradients again. In later steps, the trainer waits
// for a further `backward()` if that was the cause, and otherwise stops overlapping.
//
// The whole array is exchanged after the backward pass instead with a split model, `--aggregate`, `trainer-momentum`, `segment`, or a codec
// other than `fp16`, `bf16`, `int8` and `qsgd`. The same holds for `hierarchical` with `--deterministic` and no codec.
import { AbortedError, type Clock } from '../../../common/index.ts'
import type { Collective, CollectiveBackend, CollectiveInit, CollectiveListener } from '../collective.ts'
import type { Algorithm } from '../schedules.ts'
import { flatSum, sumByNode } from './dense-sum.ts'
import type { Links } from './links.ts'
import { ABSENT, type DeliveredGradient, nextRound, type Offer, PENDING, type TensorRange, wordOf } from './offers-core.ts'
import type { NativeSum, NodeSums } from './pieces.ts'
import { Rounds } from './rounds.ts'

const TIMED_STEPS = 16

/** Takes the gradients of a step from an engine, in any order. A parameter whose gradient has not come when the step ends has none. */
export interface GradientReceiver {
  /** Whether all ranks sum in shared memory. */
  readonly sharesMemory: boolean
  /** The best speed of the sums in a recent step. It is 0 before the first one. */
  readonly floatsPerMs: number
  /** The engine must not touch the ranges of these gradients again, until it is asked to deliver them again. */
  deliver(gradients: readonly DeliveredGradient[]): void
  /** Says that some of the delivered gradients were not final. */
  withdraw(): void
}

export interface TensorExchangeInit {
  /** The `gradients` arena. */
  array: Float32Array
  /** The parameters. What follows them in the array is summed in float32 when the step has ended. */
  tensors: readonly TensorRange[]
  links: Links
  clock: Pick<Clock, 'now'>
  sharesMemory?: boolean
  /** The job's codec, which replaces the types of the gradients. */
  codec?: string | undefined
  nativeSum?(algorithm: Algorithm): NativeSum | undefined
  /** It is present if each node sums its ranks first. */
  nodeSums?: NodeSums | undefined
  /** Has the engine deliver the final gradients of its step again. */
  redeliver(): Promise<void>
  /** Called whenever gradients start to travel. */
  onStart?(): void
  /** Called with an error that is not the fault of a link. */
  onError(error: Error): void
}

/**
 * Sums a script's gradients tensor by tensor, while its backward pass runs. In each round, the ranks tell each other which gradients they
 * have, and sum those that all have. The range of a tensor for which no rank has a gradient is left as it is.
 */
export class TensorExchange implements CollectiveBackend, GradientReceiver {
  /** It has receive buffers of its own. */
  readonly usesChannels = false
  readonly sharesMemory: boolean
  /** The fraction of the latest step's gradients that came in its last delivery. */
  lastBucket = 1
  #deliveredFloats = 0
  /** The floats per millisecond of the latest steps, without the waits for gradients. */
  #speeds: number[] = []
  readonly #init: TensorExchangeInit
  /** The parameters, and then the rest of the array. */
  readonly #tensors: TensorRange[]
  readonly #offer: Offer
  /** Whether the engine has taken part in the current step, and whether that step has ended. */
  #hasDelivered = false
  #isComplete = false
  /** Whether another round can achieve anything as far as this rank is concerned. */
  #mayProgress = false
  #wake = () => {}

  constructor(init: TensorExchangeInit) {
    const offset = init.tensors.reduce((sum, { size }) => sum + size, 0)
    this.#init = init
    this.sharesMemory = init.sharesMemory ?? false
    const parameters = init.tensors.map(tensor => ({ ...tensor, codec: init.codec }))
    this.#tensors = [...parameters, { offset, size: init.array.length - offset, shape: [] }]
    this.#offer = new Uint32Array(this.#tensors.length + 1)
  }

  get floatsPerMs(): number {
    return Math.max(0, ...this.#speeds)
  }

  deliver(gradients: readonly DeliveredGradient[]): void {
    for (const gradient of gradients) this.#offer[gradient.index] = wordOf(gradient)
    const floats = gradients.reduce((sum, { index }) => sum + this.#tensors[index]!.size, 0)
    this.#deliveredFloats = floats + (this.#hasDelivered ? this.#deliveredFloats : 0)
    if (floats > 0) this.lastBucket = floats / this.#deliveredFloats
    this.#hasDelivered = true
    // If all gradients come at once, the step is about to end, and one round can sum them with the rest of the array.
    if (gradients.length === this.#init.tensors.length) return
    this.#mayProgress = true
    this.#wake()
  }

  withdraw(): void {
    this.#offer[this.#tensors.length] = 1
    this.#hasDelivered = true
  }

  create({ algorithm, round }: Pick<CollectiveInit, 'algorithm' | 'round'>, listener: CollectiveListener): Collective {
    const { array, links, nativeSum, nodeSums, onError } = this.#init
    const dense = nodeSums ? sumByNode(array, links, nodeSums) : flatSum({ array, links, algorithm, native: nativeSum?.(algorithm) })
    const rounds = new Rounds({ array, links, tensors: this.#tensors, dense })
    this.#run(round, rounds, listener).catch(error => {
      if (!(links.signal.aborted || error instanceof AbortedError)) onError(error)
    })
    return { contribute: () => this.#complete() }
  }

  #complete(): void {
    const rest = this.#init.tensors.length
    for (let index = 0; index < rest; index++) if (this.#offer[index] === PENDING) this.#offer[index] = ABSENT
    this.#offer[rest] = wordOf({ type: 'float32' })
    this.#isComplete = true
    this.#wake()
  }

  async #run(firstStep: number, rounds: Rounds, listener: CollectiveListener): Promise<never> {
    for (let step = firstStep; ; step++) {
      while (!(await this.#sumStep(step, rounds))) await this.#startAgain()
      this.#init.links.signal.throwIfAborted()
      this.#offer.fill(PENDING)
      this.#hasDelivered = false
      this.#isComplete = false
      listener.summed(0)
      listener.released()
    }
  }

  /** @returns false if a rank has withdrawn its gradients */
  async #sumStep(step: number, rounds: Rounds): Promise<boolean> {
    const remaining = new Set([...this.#tensors.keys()].reverse())
    const hasGradients = () => [...remaining].some(index => this.#offer[index] !== PENDING)
    let [floats, ms] = [0, 0]
    while (remaining.size > 0) {
      await this.#until(() => this.#isComplete || (this.#mayProgress && hasGradients()))
      this.#mayProgress = false
      const offers = await rounds.swap(this.#offer)
      if (offers.some(offer => offer.at(-1) === 1)) return false
      const round = nextRound(offers, remaining, this.#tensors)
      if (round.length === 0) continue
      this.#init.onStart?.()
      const started = this.#init.clock.now()
      floats += await rounds.sum(round, offers, step)
      ms += this.#init.clock.now() - started
      for (const index of round) remaining.delete(index)
      this.#mayProgress = true
    }
    this.#speeds = [...this.#speeds, floats / ms].slice(-TIMED_STEPS)
    return true
  }

  /** The sums so far have overwritten this rank's gradients. What follows the parameters is summed only once nobody can withdraw. */
  async #startAgain(): Promise<void> {
    await this.#until(() => this.#isComplete)
    this.#init.links.signal.throwIfAborted()
    this.#offer.fill(PENDING)
    if (this.#hasDelivered) await this.#init.redeliver()
    this.#complete()
  }

  async #until(condition: () => boolean): Promise<void> {
    while (!condition()) {
      const { promise, resolve } = Promise.withResolvers<void>()
      this.#wake = resolve
      await promise
    }
  }
}
