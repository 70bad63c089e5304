import crypto from 'node:crypto'
import { syncBuiltinESMExports } from 'node:module'
import timers from 'node:timers/promises'
import type { World } from '../../../mesh/simulation/index.ts'

interface Timer {
  isCleared: boolean
  unref(): Timer
  ref(): Timer
}

const STEP_MS = 1
const realImmediate = timers.setImmediate

/**
 * Runs ordinary asynchronous code on the clock of a simulated world. Meanwhile, the timers, clocks and random bytes of the whole process are
 * replaced, so nothing else may run in it.
 */
export async function inVirtualTime<T>(world: World, code: () => Promise<T>): Promise<T> {
  let hasFired = false
  const start = (repeats: boolean, callback: () => void, delay = 0): Timer => {
    const timer: Timer = { isCleared: false, unref: () => timer, ref: () => timer }
    const fire = () => {
      if (timer.isCleared) return
      hasFired = true
      if (repeats) world.after(delay, fire)
      callback()
    }
    world.after(Math.max(STEP_MS, delay), fire)
    return timer
  }
  const clear = (timer?: Timer) => timer && Object.assign(timer, { isCleared: true })
  const sleep = (ms: number, value: unknown, { signal }: { signal?: AbortSignal } = {}) =>
    new Promise((resolve, reject) => {
      signal?.throwIfAborted()
      signal?.addEventListener('abort', () => reject(signal.reason))
      start(false, () => resolve(value), ms)
    })
  const random = world.random.fork('bytes')
  const restore = [
    replace(globalThis, {
      setTimeout: start.bind(null, false),
      setImmediate: start.bind(null, false),
      setInterval: start.bind(null, true)
    }),
    replace(globalThis, { clearTimeout: clear, clearImmediate: clear, clearInterval: clear }),
    replace(crypto, { randomBytes: (length: number) => Buffer.from(Array.from({ length }, () => random.int(256))) }),
    replace(timers, { setTimeout: sleep }),
    replace(performance, { now: () => world.now }),
    replace(Date, { now: () => world.now })
  ]
  syncBuiltinESMExports()
  try {
    let isOver = false
    const result = code()
    void Promise.allSettled([result]).then(() => (isOver = true))
    while (!isOver) {
      // All promises that can settle have done so by the next real task.
      await realImmediate()
      for (hasFired = isOver; !hasFired;) world.run(world.now + STEP_MS)
    }
    return await result
  } finally {
    for (const undo of restore) undo()
    syncBuiltinESMExports()
  }
}

function replace(object: object, fields: Record<string, unknown>): () => void {
  const before = Object.fromEntries(Object.keys(fields).map(name => [name, Reflect.get(object, name)]))
  Object.assign(object, fields)
  return () => void Object.assign(object, before)
}
