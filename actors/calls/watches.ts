import { type Logger, MalformedError } from '../../common/index.ts'
import { type Address, formatAddress, parseAddress } from '../address.ts'
import type { Down } from '../definition.ts'
import { encodeValue } from '../values.ts'
import type { Callable } from './handle.ts'
import type { IncomingCall } from './incoming-call.ts'
import { DOWN, REWATCH, WATCH } from './wire.ts'

/** The most actors that one node may monitor or have monitored, and the most monitors of one actor. */
const MAX_WATCHES = 100_000
/** The timeout of each call that re-establishes monitors after an actor has moved. */
const HANDOVER_TIMEOUT_MS = 10_000

export interface WatchesInit {
  /** Peer id of this node. */
  self: string
  callable: Callable
  logger: Logger
  /** @throws AdmissionError if `watcher` may not monitor `target` */
  check(watcher: string, target: Address): void
  /** Notifies an actor on this node that an actor it monitors has ended. */
  down(watcher: string, down: Down): void
}

interface Watched {
  /** The node where the actor was last found, or '' if it has not been found yet. */
  node: string
  /** Counts the lookups of that node, so that the result of an outdated lookup can be ignored. */
  asked: number
  /** The actors on this node that monitor it, and whether each is linked. */
  watchers: Map<string, boolean>
}

/**
 * Tracks monitors and links between actors. The node of a monitored actor reports when the actor crashes, and the node of a monitoring
 * actor detects when that whole node fails. Passivation and moves do not end an actor: the node that it leaves re-establishes its monitors.
 */
export class Watches {
  readonly #init: WatchesInit
  /** The actors that are monitored from this node. */
  readonly #watched = new Map<string, Watched>()
  /** For each monitored actor on this node, its watchers and whether each is linked. */
  readonly #watchers = new Map<string, Map<string, boolean>>()

  constructor(init: WatchesInit) {
    this.#init = init
  }

  /** Starts or stops a monitor for an actor on this node. Resolves once the target's node has recorded the change. */
  async change(watcher: string, target: Address, linked: boolean, on: boolean): Promise<void> {
    const name = formatAddress(target)
    try {
      this.#init.check(watcher, target)
    } catch (error) {
      if (on) this.#init.down(watcher, { ...target, reason: `it cannot be monitored: ${(error as Error).message}`, linked })
      return
    }
    const entry = this.#watched.get(name) ?? { node: '', asked: 0, watchers: new Map() }
    if (on) {
      if (!this.#watched.has(name) && this.#watched.size >= MAX_WATCHES) {
        this.#init.logger.warn(`${watcher} cannot monitor ${name}: this node has reached its limit of ${MAX_WATCHES} monitored actors`)
        return
      }
      this.#watched.set(name, entry)
      entry.watchers.set(watcher, linked)
    } else {
      entry.watchers.delete(watcher)
      if (entry.watchers.size === 0) this.#watched.delete(name)
    }
    const asked = ++entry.asked
    try {
      const node = await this.#init.callable.call(target, WATCH, { watcher, linked, on }, { idempotent: true })
      if (entry.asked === asked) entry.node = String(node)
    } catch (error) {
      if (on) this.#notifyDown(name, `it cannot be reached: ${(error as Error).message}`)
    }
  }

  /** Returns the actors on this node that monitor or are monitored. */
  names(): Set<string> {
    return new Set([...this.#watchers.keys(), ...[...this.#watched.values()].flatMap(w => [...w.watchers.keys()])])
  }

  /** Re-establishes the monitors of an actor that has left this node: both its own, and those that other actors have on it. */
  async moved(name: string): Promise<void> {
    const watchers = this.#watchers.get(name) ?? new Map<string, boolean>()
    this.#watchers.delete(name)
    const own: [string, boolean][] = []
    for (const [target, watched] of this.#watched) {
      const linked = watched.watchers.get(name)
      if (linked !== undefined) own.push([target, linked])
      if (watched.watchers.delete(name) && watched.watchers.size === 0) this.#watched.delete(target)
    }
    const rewatch = async (watcher: string, watches: [string, boolean][]) => {
      try {
        await this.#init.callable.call(parseAddress(watcher), REWATCH, watches, { idempotent: true, deadline: HANDOVER_TIMEOUT_MS })
      } catch (error) {
        this.#init.logger.warn(`${watcher} no longer monitors ${watches.map(([target]) => target).join(', ')}: ${(error as Error).message}`)
      }
    }
    if (own.length > 0) await rewatch(name, own)
    await Promise.all([...watchers].map(([watcher, linked]) => rewatch(watcher, [[name, linked]])))
  }

  /** Handles a `$watch`, `$down` or `$ties` call for an actor on this node. @returns this node's peer id */
  async answer(name: string, { method, argument, reply }: IncomingCall): Promise<unknown> {
    if (method === WATCH) this.onWatch(name, argument)
    else if (method === DOWN) this.#onDown(name, argument)
    else await this.#onRewatch(name, argument)
    const { self } = this.#init
    return reply === 'bytes' ? encodeValue(self, 'result') : self
  }

  /** Sets up monitors again because the watcher or its target has moved. */
  async #onRewatch(watcher: string, watches: unknown): Promise<void> {
    if (!Array.isArray(watches) || watches.length > MAX_WATCHES || !watches.every(Array.isArray))
      throw new MalformedError('malformed list of monitors')
    await Promise.all(watches.map(([target, linked]) => this.change(watcher, parseAddress(String(target)), linked === true, true)))
  }

  /** Records that an actor starts or stops monitoring `target`, which is on this node. */
  onWatch(target: string, argument: unknown): void {
    const { watcher, linked, on } = argument as { watcher: string; linked: boolean; on: boolean }
    formatAddress(parseAddress(String(watcher)))
    const watchers = this.#watchers.get(target) ?? new Map<string, boolean>()
    if (on !== true) {
      const linkedBefore = watchers.get(watcher) === true
      watchers.delete(watcher)
      // A link is symmetric, so removing it removes both directions.
      if (linkedBefore) void this.change(target, parseAddress(watcher), true, false)
    } else if (watchers.size < MAX_WATCHES) watchers.set(watcher, linked === true)
    if (watchers.size === 0) this.#watchers.delete(target)
    else if (this.#watchers.has(target) || this.#watchers.size < MAX_WATCHES) this.#watchers.set(target, watchers)
    // A link is symmetric, so the target links back to the watcher.
    if (on === true && linked === true && !this.#watched.get(watcher)?.watchers.has(target)) {
      void this.change(target, parseAddress(watcher), true, true)
    }
  }

  /** Notifies the watchers of an actor that has crashed on this node. */
  crashed(target: string, reason: string): void {
    const watchers = this.#watchers.get(target)
    this.#watchers.delete(target)
    for (const [watcher, linked] of watchers ?? []) {
      this.#init.callable
        .call(parseAddress(watcher), DOWN, { ...parseAddress(target), reason, linked }, { idempotent: true })
        .catch(error => this.#init.logger.debug(`could not notify ${watcher} that ${target} crashed: ${(error as Error).message}`))
    }
    // The crashed actor's own monitors end with it.
    for (const [name, { watchers }] of this.#watched) {
      if (watchers.delete(target) && watchers.size === 0) this.#watched.delete(name)
    }
  }

  /** Delivers a crash notification to a watcher on this node. */
  #onDown(watcher: string, argument: unknown): void {
    const { actor, key, reason } = argument as Down
    const name = formatAddress({ actor: String(actor), key: String(key) })
    const watchers = this.#watched.get(name)?.watchers
    const linked = watchers?.get(watcher)
    if (watchers === undefined || linked === undefined) return
    watchers.delete(watcher)
    if (watchers.size === 0) this.#watched.delete(name)
    this.#init.down(watcher, { actor: String(actor), key: String(key), reason: String(reason).slice(0, 2000), linked })
  }

  /** Notifies the watchers of every actor on a node that has failed or left. */
  nodeGone(node: string, reason: string): void {
    for (const [name, watched] of [...this.#watched]) if (watched.node === node) this.#notifyDown(name, reason)
  }

  #notifyDown(target: string, reason: string): void {
    const watchers = this.#watched.get(target)?.watchers
    this.#watched.delete(target)
    for (const [watcher, linked] of watchers ?? []) this.#init.down(watcher, { ...parseAddress(target), reason, linked })
  }
}
