// Runs large arithmetic that cannot be cut into slices, such as a codec, on another thread.

import { moduleUrl } from '../../../actors/index.ts'
import { CrashedError } from '../../../common/index.ts'
import { ChildThread } from '../../../system/ipc/index.ts'
import { type FloatsForThread, forThread } from '../../engines/arenas.ts'
import { type Slices, TURN_FLOATS } from '../../exchange/slices.ts'
import type { Arena, Range } from '../../exchange/strategy.ts'
import { isPlugin } from '../../names/plugins.ts'
import { type Arenas, type ArithmeticEffect, view } from '../../strategies/arithmetic.ts'
import { floatsOf, isElementwise } from '../../strategies/fusion.ts'

/** The event loop waits for the thread in turns of this length, so that a caller that cannot await anything can finish the work too. */
const WAIT_MS = 2
const MAX_MESSAGE_BYTES = 1024

export interface ArithmeticRequest {
  effect: ArithmeticEffect
  arenas: Partial<Record<Arena, FloatsForThread>>
  /** The thread sets it to 1 more than the length of its error message, which is empty after a success. */
  outcome: Int32Array
  message: Uint8Array
}

export type ArithmeticSide = { calls: { run(request: ArithmeticRequest): void } }

/** A plug-in's code exists only on the main thread. */
export function needsThread(effect: ArithmeticEffect): boolean {
  const isOwn = effect.type !== 'kernel' && !('codec' in effect && isPlugin(effect.codec))
  return floatsOf(effect) > TURN_FLOATS && isOwn && !isElementwise(effect)
}

export class ArithmeticThread {
  readonly #thread = new ChildThread<ArithmeticSide>(moduleUrl(import.meta.url, './arithmetic-worker'), { name: "the strategy's thread" });

  *run(effect: ArithmeticEffect, all: Arenas): Slices {
    const ranges = rangesOf(effect)
    for (const range of ranges) view(all, range)
    const arenas = Object.fromEntries(ranges.map(({ arena }) => [arena, forThread(all[arena])]))
    const outcome = new Int32Array(new SharedArrayBuffer(4))
    const message = new Uint8Array(new SharedArrayBuffer(MAX_MESSAGE_BYTES))
    let failure: unknown
    this.#thread.call('run', { effect, arenas, outcome, message }).catch(error => {
      failure = error
    })
    while (Atomics.wait(outcome, 0, 0, WAIT_MS) === 'timed-out') {
      if (failure !== undefined) throw failure
      yield TURN_FLOATS + 1
    }
    if (outcome[0] > 1) throw new CrashedError(`the effect '${effect.type}' failed: ${Buffer.from(message.subarray(0, outcome[0] - 1))}`)
  }

  close(): void {
    void this.#thread.stop()
  }
}

function rangesOf(effect: ArithmeticEffect): Range[] {
  return Object.values(effect).filter((value): value is Range => (value as Partial<Range> | undefined)?.arena !== undefined)
}
