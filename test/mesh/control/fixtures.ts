import * as lp from 'it-length-prefixed'
import { createControl } from '../../../mesh/control/index.ts'
import type { Host } from '../../../mesh/host.ts'
import type { Control } from '../../../mesh/index.ts'
import { pair } from '../fixtures.ts'

/** Creates a connected client host and server host. */
export interface Sides {
  a: Host
  b: Host
  ask: Control
  answer: Control
}

export async function sides(t: { teardown(callback: () => unknown): void }): Promise<Sides> {
  const [a, b] = await pair(t)
  const [ask, answer] = [await createControl({ host: a }), await createControl({ host: b })]
  t.teardown(() => {
    ask.stop()
    answer.stop()
  })
  return { a, b, ask, answer }
}

/** Returns `message` with its length prefix. */
export const encodeFrame = (message: Uint8Array) => lp.encode.single(message).subarray()
