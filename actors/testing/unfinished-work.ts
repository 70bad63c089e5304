import { AsyncLocalStorage, createHook } from 'node:async_hooks'

/** The asynchronous resources that end by themselves or when they are cleared. A pooled socket, for example, does not. */
const TRACKED = new Set(['PROMISE', 'Timeout', 'Immediate', 'FSREQCALLBACK'])

/** Holds the ids of the resources that the running activation has created and that have not ended. */
const current = new AsyncLocalStorage<Set<number> | undefined>()

/** Follows the promises and timeouts that handlers leave behind, because their callbacks may still change the state. */
export class UnfinishedWork {
  readonly #byActor = new Map<string, Set<number>>()
  readonly #byResource = new Map<number, Set<number>>()
  readonly #hook = createHook({
    init: (id, type) => {
      const pending = current.getStore()
      if (pending !== undefined && TRACKED.has(type)) this.#byResource.set(id, pending.add(id))
    },
    promiseResolve: id => this.#ended(id),
    destroy: id => this.#ended(id)
  }).enable()

  /** Returns a function that runs the code of a new activation. */
  track(name: string): <T>(run: () => T) => T {
    const pending = new Set<number>()
    this.#byActor.set(name, pending)
    return run => current.run(pending, run)
  }

  has(name: string): boolean {
    return Boolean(this.#byActor.get(name)?.size)
  }

  close(): void {
    this.#hook.disable()
  }

  #ended(id: number): void {
    this.#byResource.get(id)?.delete(id)
    this.#byResource.delete(id)
  }
}

/** Wraps a function of the runtime, whose own timers are not the work of the actor that calls it. */
export function untracked<A extends unknown[], R>(run: (...args: A) => R): (...args: A) => R {
  return (...args) => current.run(undefined, run, ...args)
}
