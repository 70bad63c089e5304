import { invariant, MalformedError, NotFoundError, UnreachableError } from '../common/index.ts'
import { type Activations, type RuntimeContext, waitForShutdown } from './activation/index.ts'
import { type Address, formatAddress, parseAddress } from './address.ts'
import type { Watches } from './calls/index.ts'
import { parseWorkerKey, SUFFIX_LENGTH } from './map/keys.ts'
import { DRAINING, type Places } from './placement/index.ts'
import { decodeState, encodeState, MAX_ENCODED_STATE, type PersistentState } from './state/index.ts'
import { chunksOf, download, readAll } from './transfer.ts'
import { decodeValue, encodeValue } from './values.ts'

/** Hands an actor over to another node. The request has its name, and its state unless that is large. */
const ADOPT_PROTOCOL = '/gradmesh/actor-adopt/1.0.0'
/** Streams a large state to the node that is adopting the actor. */
const STATE_PROTOCOL = '/gradmesh/actor-state/1.0.0'
/** Requests the immediate handover of an actor. The reply is the node that has it afterwards, or '' if that is unknown. */
const RECALL_PROTOCOL = '/gradmesh/actor-recall/1.0.0'
/** A larger state is fetched in chunks. */
const MAX_INLINE_STATE_BYTES = 1024 * 1024
/** The delay between a change of members or their capabilities and the rebalancing that it causes. */
const REBALANCE_DELAY_MS = 300
/** Rebalancing yields to the event loop after running for this long. */
const TIME_SLICE_MS = 5
/** How long to wait for another node to adopt one actor, with a small and with a large state. */
const HANDOVER_TIMEOUT_MS = 5000
const LARGE_HANDOVER_TIMEOUT_MS = 60_000
/** The delay before actors that no node has adopted are offered again. */
const OFFER_RETRY_MS = 2000
/** For this long after a membership change, an actor that is called may still be on its previous node. */
const RECALL_WINDOW_MS = 60_000
/** How many possible previous hosts are asked for the actor. */
const MAX_RECALL_NODES = 3
/** A node that cannot hand over an actor yet, for example during a long turn, is asked again at this interval until the timeout. */
const RECALL_RETRY_MS = 500
const RECALL_TIMEOUT_MS = 600_000

/** A request from this node for an actor's state. */
interface Recall {
  /** The nodes that may still hand it over. */
  from: Set<string>
  end(state: PersistentState | undefined): void
}

/** An actor that is being handed over from this node. */
interface Leaving {
  over: Promise<void>
  /** The node that has adopted it. */
  adoptedBy: string | undefined
}

export interface MovesInit extends RuntimeContext {
  places: Places
  activations: Activations
  watches: Watches
}

/** Moves active and passivated soft actors between nodes, together with their state, timers and monitors. */
export class Moves {
  readonly #init: MovesInit
  readonly #leaving = new Map<string, Leaving>()
  /** The large states that are being offered to other nodes. */
  readonly #largeStates = new Map<string, Uint8Array>()
  readonly #recalls = new Map<string, Recall>()
  /** Each member's last known actor types and draining label, to detect changes that affect placement. */
  readonly #capabilities = new Map<string, string>()
  readonly #unregister: (() => void)[]
  #cancelRebalance: (() => void) | undefined
  /** The live members as of the last membership change. */
  #alive = ''
  #changedAt = Number.NEGATIVE_INFINITY
  #closed = false

  constructor(init: MovesInit) {
    this.#init = init
    this.#unregister = [
      init.mesh.handle(ADOPT_PROTOCOL, (request, { from, signal }) => this.#adopt(decodeValue(request, 'handover request'), from, signal)),
      init.mesh.handle(RECALL_PROTOCOL, async (request, { from }) =>
        encodeValue(await this.#onRecall(String(decodeValue(request, 'name of an actor')), from), 'answer')
      ),
      init.mesh.handleStream(STATE_PROTOCOL, request => this.#serveState(String(decodeValue(request, 'name of an actor')))),
      init.mesh.onMembers(({ change, member }) => {
        // Placement depends only on which members are alive, and a suspected member still counts as alive.
        const alive = init.mesh.alive().join()
        if (alive !== this.#alive) this.#scheduleRebalance()
        this.#alive = alive
        if (change !== 'dead' && change !== 'left') return
        this.#capabilities.delete(member.peer)
        for (const recall of [...this.#recalls.values()]) this.#removeSource(recall, member.peer)
      }),
      init.mesh.onCapabilities(({ peer, actors = [], labels }) => {
        const summary = `${actors.join()} ${labels[DRAINING] ?? ''}`.trim()
        if ((this.#capabilities.get(peer) ?? '') === summary) return
        this.#capabilities.set(peer, summary)
        this.#scheduleRebalance()
      })
    ]
  }

  close(): void {
    this.#closed = true
    this.#cancelRebalance?.()
    for (const recall of [...this.#recalls.values()]) recall.end(undefined)
    for (const off of this.#unregister) off()
  }

  #scheduleRebalance(delay = REBALANCE_DELAY_MS): void {
    if (this.#closed) return
    this.#changedAt = performance.now()
    this.#cancelRebalance ??= this.#init.clock.setTimer(delay, () => {
      this.#cancelRebalance = undefined
      if (this.#init.places.draining) return
      // This can fail because a `near` placement may run a function from the actor's own program.
      this.follow().catch(error => this.#init.logger.warn(`could not rebalance actors: ${(error as Error).message}`))
    })
  }

  /** Moves every soft actor that placement now assigns to another node. */
  async follow(): Promise<void> {
    const { activations } = this.#init
    let since = performance.now()
    const pause = async () => {
      if (performance.now() - since < TIME_SLICE_MS) return
      await new Promise(resolve => setImmediate(resolve))
      since = performance.now()
    }
    for (const { name, activation, kind, choice } of activations.list()) {
      await pause()
      if (!activation.pinned && !kind.fenced && !kind.isResident && !this.#stays(name, choice)) await this.#startMove(name)
    }
    for (const name of activations.passivated.names()) {
      await pause()
      // The state of a map's worker waits for the next map on this node.
      const isWorker = parseWorkerKey(parseAddress(name).key)?.prefix.endsWith(`/${this.#init.self.slice(-SUFFIX_LENGTH)}/`)
      if (!isWorker && !this.#stays(name, 0)) await this.#startMove(name)
    }
  }

  /** Moves an actor, but waits only for a limited time, so that one long turn does not delay the other moves. */
  async #startMove(name: string): Promise<void> {
    await waitForShutdown(this.#move(name).catch(error => this.#init.logger.warn(`could not move ${name}: ${error.message}`)))
  }

  /** Moves all unpinned actors away, because this node is leaving. */
  async drain(): Promise<void> {
    const { activations } = this.#init
    for (const { name, activation } of activations.list()) if (!activation.pinned) await this.#move(name)
    // A state that no node adopts returns to the passivation store and is offered once more.
    for (let round = 0; round < 2; round++) {
      for (const name of new Set([...this.#leaving.keys(), ...activations.ending(), ...activations.passivated.names()]))
        await this.#move(name)
    }
  }

  /**
   * Fetches the state of a soft actor from the node that hosted it before a membership change. This is needed because a caller may learn
   * of the change before that node has handed the actor over.
   *
   * @param refused - whether this node or an earlier one in the placement order has refused the actor, so another may have its state
   */
  recall(target: Address, refused: boolean): Promise<PersistentState | undefined> | undefined {
    const { mesh, places, kind, clock, logger } = this.#init
    if (!refused && performance.now() - this.#changedAt > RECALL_WINDOW_MS) return undefined
    const before = places.order(target, kind(target.actor), true).filter(peer => peer !== mesh.peer)
    const from = new Set(before.slice(0, MAX_RECALL_NODES))
    if (from.size === 0) return undefined
    const name = formatAddress(target)
    const { promise, resolve } = Promise.withResolvers<PersistentState | undefined>()
    const cancelTimeout = clock.setTimer(RECALL_TIMEOUT_MS, () => recall.end(undefined))
    const recall: Recall = {
      from,
      end: state => {
        cancelTimeout()
        if (this.#recalls.get(name) === recall) this.#recalls.delete(name)
        resolve(state)
      }
    }
    this.#recalls.set(name, recall)
    for (const node of from) {
      this.#ask(node, name)
        .catch(error => logger.debug(`could not recall ${name} from ${node}: ${error.message}`))
        .finally(() => this.#removeSource(recall, node))
    }
    return promise
  }

  /** Asks for an actor and follows redirects, until it has been handed over or no node knows where it is. */
  async #ask(first: string, name: string): Promise<void> {
    const { mesh, clock } = this.#init
    const request = encodeValue(name, 'name of an actor')
    for (let node = first; this.#recalls.has(name);) {
      try {
        const answer = await mesh.request(node, RECALL_PROTOCOL, request, { deadline: LARGE_HANDOVER_TIMEOUT_MS })
        const holder = String(decodeValue(answer, 'answer'))
        if (holder === '' || holder === mesh.peer) return
        node = holder
      } catch (error) {
        if (!mesh.alive().includes(node)) throw error
        await new Promise<void>(resolve => clock.setTimer(RECALL_RETRY_MS, resolve))
      }
    }
  }

  #removeSource(recall: Recall, node: string): void {
    recall.from.delete(node)
    if (recall.from.size === 0) recall.end(undefined)
  }

  /**
   * Handles a request from another node that considers itself the actor's new host.
   *
   * @returns the node that has the actor now, or '' if that is unknown or the actor stays here
   * @throws UnreachableError if the handover failed and the actor is still here
   */
  async #onRecall(name: string, from: string): Promise<string> {
    const { places, activations, kind } = this.#init
    const target = parseAddress(name)
    await activations.arrived(name)
    for (let leaving = this.#leaving.get(name); leaving !== undefined; leaving = this.#leaving.get(name)) {
      await leaving.over
      if (leaving.adoptedBy !== undefined) return leaving.adoptedBy
    }
    // This node is recalling the actor too, and the two nodes must not wait for each other.
    if (this.#recalls.has(name)) return ''
    const known = kind(target.actor)
    if (known?.fenced !== false || activations.get(name)?.pinned === true || !activations.has(name)) return ''
    // Placement may not include a node that has just joined, but it still gets the actor. So does any node if this one refused the actor.
    if (places.order(target, known).includes(from) && this.#stays(name, 0) && !activations.refuses(name)) return ''
    const moving = this.#move(name, from)
    const leaving = this.#leaving.get(name)
    invariant(leaving !== undefined, 'a move is registered as soon as it starts')
    moving.catch(error => this.#init.logger.warn(`could not move ${name}: ${error.message}`))
    await leaving.over
    if (leaving.adoptedBy === undefined && activations.has(name)) throw new UnreachableError(`${name} could not be handed over yet`)
    return leaving.adoptedBy ?? ''
  }

  #stays(name: string, choice: number): boolean {
    const { mesh, places, kind } = this.#init
    const target = parseAddress(name)
    const order = places.order(target, kind(target.actor))
    const at = order.indexOf(mesh.peer)
    return at === -1 ? order.length === 0 : at <= choice
  }

  /** Moves an active or passivated actor to `to`, or else to the node that placement chooses. */
  async #move(name: string, to?: string): Promise<void> {
    const known = this.#leaving.get(name)
    if (known !== undefined) return await known.over
    const leaving: Leaving = { over: Promise.resolve(), adoptedBy: undefined }
    this.#leaving.set(name, leaving)
    leaving.over = this.#moveOnce(name, leaving, to).finally(() => this.#leaving.delete(name))
    await leaving.over
    await this.#init.watches.moved(name)
  }

  async #moveOnce(name: string, leaving: Leaving, to: string | undefined): Promise<void> {
    const { activations } = this.#init
    const give = (state: PersistentState) => this.#handOver(name, state, leaving, to)
    const stored = activations.passivated.take(name)
    if (stored !== undefined) await give(stored)
    else {
      const ending = activations.get(name) === undefined
      await activations.end(name, give)
      // If the actor was already being passivated, its state is now in the passivation store.
      const left = ending ? activations.passivated.take(name) : undefined
      if (left !== undefined) await give(left)
    }
  }

  /** Offers a state to the actor's new node. If it is not adopted it stays here, and an activation that started meanwhile receives it. */
  async #handOver(name: string, state: PersistentState, leaving: Leaving, to: string | undefined): Promise<void> {
    const { mesh, places, kind, logger, activations } = this.#init
    const target = parseAddress(name)
    const others = to === undefined ? places.order(target, kind(target.actor)).filter(peer => peer !== mesh.peer) : [to]
    if (others.length === 0) return logger.warn(`the state of ${name} is lost: no other node can run this actor`)
    const offer = async () => {
      const bytes = encodeState(state)
      // A node that is leaving tries every candidate, because it cannot wait for membership views to converge.
      for (const node of places.draining ? others : others.slice(0, 1)) {
        if (!(await this.#offer(node, name, bytes))) continue
        leaving.adoptedBy = node
        return undefined
      }
      this.#scheduleRebalance(OFFER_RETRY_MS)
      return state
    }
    await activations.adopt(name, offer(), true)
  }

  /** @returns whether the node adopted the actor */
  async #offer(node: string, name: string, bytes: Uint8Array): Promise<boolean> {
    const { mesh, logger } = this.#init
    const large = bytes.byteLength > MAX_INLINE_STATE_BYTES
    try {
      if (large) this.#largeStates.set(name, bytes)
      const request = encodeValue(large ? [name] : [name, bytes], 'handover request')
      await mesh.request(node, ADOPT_PROTOCOL, request, { deadline: large ? LARGE_HANDOVER_TIMEOUT_MS : HANDOVER_TIMEOUT_MS })
      return true
    } catch (error) {
      logger.warn(`the state of ${name} was not taken by ${node}: ${(error as Error).message}`)
      return false
    } finally {
      this.#largeStates.delete(name)
    }
  }

  async #adopt(request: unknown, from: string, signal: AbortSignal): Promise<Uint8Array> {
    const [given, whole] = Array.isArray(request) ? request : []
    if (typeof given !== 'string' || !(whole === undefined || whole instanceof Uint8Array))
      throw new MalformedError('malformed handover request')
    const name = formatAddress(parseAddress(given))
    const state = async () => decodeState(whole ?? (await this.#fetch(from, name, signal)))
    const recall = this.#recalls.get(name)
    if (recall === undefined) await this.#init.activations.adopt(name, state())
    else recall.end(await state())
    return new Uint8Array(0)
  }

  #fetch(from: string, name: string, signal: AbortSignal): Promise<Uint8Array> {
    const chunks = download(this.#init.mesh, from, STATE_PROTOCOL, encodeValue(name, 'name of an actor'), { signal })
    return readAll(chunks, `the encoded state of ${name}`, MAX_ENCODED_STATE)
  }

  async *#serveState(name: string): AsyncGenerator<Uint8Array> {
    const bytes = this.#largeStates.get(name)
    if (bytes === undefined) throw new NotFoundError(`this node is not handing over ${name}`)
    yield* chunksOf(bytes)
  }
}
