import { type Callable, currentTurn, inTurn, outsideTurns } from '../calls/index.ts'

/**
 * Holds back an actor's outgoing calls until its earlier changes are durable, so that no other actor sees state that may still be lost.
 *
 * @param pendingCommit - returns a promise that settles when all changes are durable, or undefined if they already are
 */
export function gated(callable: Callable, pendingCommit: () => Promise<void> | undefined): Callable {
  /** The most recent call that is held back. The next call queues behind it. */
  let last: Promise<void> | undefined
  const pass = <T>(run: () => Promise<T>): Promise<T> => {
    const [commit, earlier] = [pendingCommit(), last]
    if (commit === undefined && earlier === undefined) return run()
    const scope = currentTurn()
    const open = Promise.all([earlier, commit]).then(() => {})
    last = open
    // The call belongs to the turn that made it, even if that turn has ended by now.
    const result = open.then(() => (scope === undefined ? outsideTurns(run) : inTurn({ ...scope, ended: false }, run)))
    const leave = () => {
      if (last === open) last = undefined
    }
    open.then(leave, leave)
    return result
  }
  return {
    call: (to, method, argument, options) => pass(() => callable.call(to, method, argument, options)),
    subscribe: (to, event, options) => pass(() => callable.subscribe(to, event, options)),
    stream: (to, method, argument, options) => {
      const opened = pass(async () => callable.stream(to, method, argument, options))
      // The reader of the stream receives the error.
      opened.catch(() => {})
      return (async function* () {
        yield* await opened
      })()
    }
  }
}
