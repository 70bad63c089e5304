import pLimit from 'p-limit'
import {
  ActorError,
  AdmissionError,
  CrashedError,
  InvalidParametersError,
  NotFoundError,
  UnreachableError,
  VersionError
} from '../../common/index.ts'
import { parseAddress } from '../address.ts'
import { WAKE } from '../calls/index.ts'
import { checkName } from '../fenced/index.ts'
import type { ActorEntry, ActorPage, ImportOptions, ImportResult, ListOptions } from './entry.ts'
import { Listing, listingHandlers } from './listing.ts'
import { exists, Reading, readHandler } from './reading.ts'
import { type InventoryInit, Requests } from './requests.ts'
import { Writing } from './writing.ts'

const CONCURRENT_WAKES = 32
/** The errors with which an actor fails to start because of its own code or state. */
const OWN_FAILURES = [ActorError, CrashedError, InvalidParametersError, VersionError]
const DEFAULT_PAGE_SIZE = 1000
const MAX_PAGE_SIZE = 10_000
/** The length of the longest address. */
const MAX_ADDRESS_LENGTH = 321
/** An export holds the addresses of a few times this many actors of each type. */
const EXPORT_PAGE_SIZE = 4096

export interface ExportOptions extends Pick<ListOptions, 'prefix' | 'signal'> {
  /** Exports only the actors with this identity. */
  only?: 'fenced' | 'soft'
}

/** Lists, exports and imports the actors of the whole mesh, except the nodes' own. Its memory does not grow with their number. */
export class Inventory {
  readonly #init: InventoryInit
  readonly #requests: Requests
  readonly #listing: Listing
  readonly #reading: Reading
  readonly #writing: Writing
  readonly #closed = new AbortController()

  constructor(init: InventoryInit) {
    this.#init = init
    this.#requests = new Requests(init, {
      ...listingHandlers(init),
      read: readHandler(init),
      write: (request, from) => this.#writing.answer(request, from)
    })
    this.#writing = new Writing(init, this.#requests)
    this.#reading = new Reading(init, this.#requests)
    this.#listing = new Listing(init, this.#requests, (entry, signal) => this.#writing.write([entry], false, signal))
  }

  /** @throws InvalidParametersError, NoQuorumError */
  async list({ prefix = '', after = '', limit = DEFAULT_PAGE_SIZE, ...options }: ListOptions = {}): Promise<ActorPage> {
    checkText('prefix', prefix)
    checkText('after', after)
    if (!Number.isInteger(limit) || limit < 1 || limit > MAX_PAGE_SIZE)
      throw new InvalidParametersError(`the limit must be an integer from 1 to ${MAX_PAGE_SIZE}, not ${limit}`)
    const signal = this.#signal(options.signal)
    const actors: ActorPage['actors'] = []
    for await (const batch of this.#listing.scan({ prefix, after, wanted: limit + 1, fenced: true, soft: true, signal })) {
      for (const found of batch) {
        if (found.undecided === true && !exists(await this.#reading.fromOwner(found, signal))) continue
        if (actors.length === limit) return { actors, next: actors[limit - 1]!.address }
        actors.push({ address: found.address, storage: found.storage })
      }
    }
    return { actors, next: null }
  }

  /**
   * Yields the actors in the order of {@link list}. Each fenced actor has every write that was acknowledged before the first one was
   * requested, and may have later ones.
   *
   * @throws as {@link list} does, possibly after some actors
   */
  async *export({ prefix = '', only, ...options }: ExportOptions = {}): AsyncGenerator<ActorEntry> {
    checkText('prefix', prefix)
    const signal = this.#signal(options.signal)
    const scan = { prefix, after: '', wanted: EXPORT_PAGE_SIZE, fenced: only !== 'soft', soft: only !== 'fenced', signal }
    for await (const batch of this.#listing.scan(scan)) yield* this.#reading.entries(batch, signal)
  }

  /** Writes actors without running their code. It can be repeated after a failure. */
  async import(entries: readonly ActorEntry[], { replace = false, signal }: ImportOptions = {}): Promise<ImportResult> {
    const seen = new Set<string>()
    for (const { address, storage } of entries) {
      const { actor } = parseAddress(address)
      if (seen.has(address)) throw new InvalidParametersError(`${address} occurs twice in the import; keep only one of the two`)
      seen.add(address)
      if (this.#init.isBuiltIn(actor)) throw new AdmissionError(`${actor} is one of the nodes' own actors, which cannot be imported`)
      if (storage === 'record' || storage === 'partition') checkName(address)
    }
    return await this.#writing.write(entries, replace, this.#signal(signal))
  }

  /** Starts the run loops of actors that were imported before their code. Returns the addresses of those whose code is still missing. */
  async startLoops(addresses: readonly string[], options: Pick<ImportOptions, 'signal'> = {}): Promise<string[]> {
    const { router, logger } = this.#init
    const signal = this.#signal(options.signal)
    const withoutCode: string[] = []
    const wake = (address: string) =>
      router.call(parseAddress(address), WAKE, null, { idempotent: true, signal }).catch(error => {
        if (error instanceof NotFoundError) withoutCode.push(address)
        else if (!OWN_FAILURES.some(type => error instanceof type)) throw error
        // The actor has been claimed by now, so the mesh keeps trying to start its loop.
        else logger.warn(`${address} has been restored, but cannot start: ${error.message}`)
      })
    await pLimit(CONCURRENT_WAKES).map(addresses, address => this.#requests.retry(signal, () => wake(address)))
    return withoutCode
  }

  /** Repeats an idempotent step for a limited time while it fails because nodes die. */
  retry(step: () => Promise<void>, signal: AbortSignal | undefined): Promise<void> {
    return this.#requests.retry(this.#signal(signal), step)
  }

  close(): void {
    this.#closed.abort(new UnreachableError('this node is stopping; repeat the command on another one'))
    this.#requests.close()
    this.#writing.close()
  }

  #signal(signal: AbortSignal | undefined): AbortSignal {
    return AbortSignal.any(signal === undefined ? [this.#closed.signal] : [signal, this.#closed.signal])
  }
}

function checkText(option: string, text: string): void {
  if (text.length <= MAX_ADDRESS_LENGTH && text.isWellFormed()) return
  throw new InvalidParametersError(`"${option}" must be valid Unicode of at most ${MAX_ADDRESS_LENGTH} characters`)
}
