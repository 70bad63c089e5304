import { AbortedError } from '../common/index.ts'
import type { World } from './context.ts'

/** The exit code after Ctrl-C. */
export const INTERRUPTED = 130

/**
 * Runs `work` and handles interrupts such as Ctrl-C. The first interrupt calls `onFirst`. The second one aborts `signal` and rejects
 * immediately, without waiting for `work`.
 */
export async function interruptible<T>(
  world: Pick<World, 'onInterrupt'>,
  onFirst: (abort: () => void, by: NodeJS.Signals) => void,
  work: (signal: AbortSignal) => Promise<T>
): Promise<T> {
  const controller = new AbortController()
  const { promise: aborted, reject } = Promise.withResolvers<never>()
  const abort = () => {
    controller.abort()
    reject(new AbortedError('interrupted'))
  }
  let times = 0
  const undo = world.onInterrupt(by => {
    times++
    if (times === 1) onFirst(abort, by)
    else abort()
  })
  const done = work(controller.signal)
  // The race below reports the first outcome. A later rejection of the other promise no longer matters.
  done.catch(() => {})
  aborted.catch(() => {})
  try {
    return await Promise.race([done, aborted])
  } finally {
    undo()
  }
}

/** Like {@link interruptible}, but the first interrupt already rejects. Use it for work that has nothing to clean up. */
export function untilInterrupted<T>(world: Pick<World, 'onInterrupt'>, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
  return interruptible(world, abort => abort(), work)
}

/** Like {@link interruptible}, but the first interrupt aborts `signal` and waits for `work` to clean up partly written files. */
export async function abortable<T>(world: Pick<World, 'onInterrupt'>, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
  const first = new AbortController()
  return await interruptible(
    world,
    () => first.abort(),
    signal => work(AbortSignal.any([signal, first.signal]))
  )
}
