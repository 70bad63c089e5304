/*
 * A script on a GPU needs its state on the host only from a start, a vote or a checkpoint until its next step. The trainers of a node then
 * have equal states, so they map the same arenas. A complete arena is never changed: its trainer replaces it, and the kernel frees it with
 * its last mapping. Each trainer lists what it maps in a folder, under keys that identify the contents.
 */
import { createHash, randomUUID } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setImmediate, setTimeout as sleep } from 'node:timers/promises'
import { acquireHostLock } from '../../datasets/index.ts'
import { arenaOf, createArena, openArena, type SharedArena } from '../../native/index.ts'

const NAMES = ['parameters', 'optimizer'] as const
type Name = (typeof NAMES)[number]
type Arenas = Record<Name, Float32Array>

const POLL_INTERVAL_MS = 20
/** A script waits this long for another one's copy, and longer for a large one. It then makes its own, because the other may hang. */
const PATIENCE_MS = 10_000
const SLOWEST_FLOATS_PER_MS = 50_000
/** Copying this many floats takes about 10 ms. */
const CHUNK_FLOATS = 2 ** 22

export interface SharedStateOptions {
  /** Where the trainers of this job and node list their arenas. Without it, this trainer shares no memory. */
  folder: string | undefined
  /** Limits a script's wait for another one's copy. */
  maxWaitMs?: number | undefined
}

interface SharedStateInit extends SharedStateOptions {
  /** Returns the trainer's arenas, whose two fields this class replaces. */
  arenas(): Arenas
  /** Calls `close` when the script has answered the requests that name the present arenas. */
  afterRequests(close: () => void): void
  /** Makes the script load the arenas again. */
  invalidate(): void
}

/** A state that a trainer is about to read from a file or from another trainer. */
export interface IncomingState {
  /** All trainers that give the same text get the same values. */
  key: string
  /** It is set if a trainer may have this state from elsewhere; see {@link SharedState.noteHash}. */
  hashed?: { step: number; hash: string } | undefined
  /** Whether the arenas must keep their old values until those are overwritten. */
  keepsValues?: boolean
  signal?: AbortSignal | undefined
}

/** Lets the trainers of a node hold one copy of a state in the host's memory. */
export class SharedState {
  readonly #init: SharedStateInit
  readonly #id = randomUUID()
  /** The keys under which this trainer has listed each arena. */
  readonly #keys: Record<Name, string[]> = { parameters: [], optimizer: [] }
  /** The arena that the script is writing. */
  #claim: { name: Name; key: string; unlock(): void } | undefined

  constructor(init: SharedStateInit) {
    this.#init = init
  }

  /**
   * Replaces both arenas with a state from outside.
   *
   * @param write - writes the state to the arenas. With `isThere`, they have it already, and it may only write the same values again.
   */
  async receive({ key, hashed, keepsValues, signal }: IncomingState, write: (isThere: boolean) => Promise<void>): Promise<void> {
    const keys = hashed === undefined ? [key] : [key, hashKey(hashed)]
    const unlock = await this.#lock(key, () => signal?.aborted === true)
    try {
      signal?.throwIfAborted()
      const found = this.#findBoth(keys)
      const next = found ?? (await this.#allocateBoth(keepsValues, signal))
      signal?.throwIfAborted()
      for (const name of NAMES) this.#init.afterRequests(this.#replace(name, next[name]))
      if (found !== undefined) unlock()
      await write(found !== undefined).finally(this.#init.invalidate)
      // The next generation may have replaced the arenas already.
      if (signal?.aborted) return
      for (const name of NAMES) this.#list(name, key)
    } finally {
      unlock()
    }
  }

  /** Lets a trainer that joins on this node find the arenas by their hash, unless they have been replaced while they were hashed. */
  noteHash(hashed: { step: number; hash: string }, arenas: Arenas): void {
    if (NAMES.every(name => arenas[name] === this.#init.arenas()[name])) for (const name of NAMES) this.#list(name, hashKey(hashed))
  }

  /**
   * Replaces an arena with one for the script's present values. Unless it has them already, call {@link written} when it does.
   *
   * @param digest - identifies the values. Without it, the arena is not shared.
   * @returns whether the arena has the values already
   * @throws TooLargeError if the host lacks the memory
   */
  async claim(name: Name, floats: number, digest: string | null): Promise<boolean> {
    this.#claim?.unlock()
    this.#claim = undefined
    const key = `${floats} floats of ${digest ?? randomUUID()}`
    if (this.#adopt(name, key)) return true
    this.#replace(name, unallocated(floats))()
    const { maxWaitMs = Number.POSITIVE_INFINITY } = this.#init
    const deadline = performance.now() + Math.min(PATIENCE_MS + floats / SLOWEST_FLOATS_PER_MS, maxWaitMs)
    const unlock = await this.#lock(key, () => performance.now() > deadline)
    try {
      if (this.#adopt(name, key)) return true
      this.#replace(name, createArena(4 * floats, { lazy: true }).floats(0, floats))()
      this.#claim = { name, key, unlock }
      return false
    } finally {
      if (this.#claim === undefined) unlock()
    }
  }

  /** Offers the arena of the latest {@link claim} to the other trainers. */
  written(): void {
    const { name, key, unlock } = this.#claim!
    this.#claim = undefined
    this.#list(name, key)
    unlock()
  }

  /** Gives up both arenas, because a step has outdated them. They keep their lengths. */
  release(): void {
    for (const name of NAMES) this.#replace(name, unallocated(this.#init.arenas()[name].length))()
  }

  /** @returns a function that unmaps the old arena */
  #replace(name: Name, values: Float32Array): () => void {
    const arenas = this.#init.arenas()
    const old = arenaOf(arenas[name].buffer)
    arenas[name] = values
    for (const key of this.#keys[name].splice(0)) rmSync(this.#pathOf(name, key), { force: true })
    return () => old?.close()
  }

  #adopt(name: Name, key: string): boolean {
    const found = this.#find(name, key)
    if (found === undefined) return false
    this.#replace(name, found)()
    this.#list(name, key)
    return true
  }

  async #allocateBoth(keepsValues: boolean | undefined, signal: AbortSignal | undefined): Promise<Arenas> {
    const old = this.#init.arenas()
    const next = { parameters: unallocated(old.parameters.length), optimizer: unallocated(old.optimizer.length) }
    for (const name of keepsValues ? NAMES : []) {
      for (let at = 0; at < next[name].length && !signal?.aborted; at += CHUNK_FLOATS) {
        next[name].set(old[name].subarray(at, at + CHUNK_FLOATS), at)
        await setImmediate()
      }
    }
    return next
  }

  #findBoth(keys: string[]): Arenas | undefined {
    for (const key of keys) {
      const [parameters, optimizer] = NAMES.map(name => this.#find(name, key))
      if (parameters && optimizer) return { parameters, optimizer }
      unmap(parameters ?? optimizer)
    }
    return undefined
  }

  /** Maps an arena that any trainer has listed under a key. */
  #find(name: Name, key: string): Float32Array | undefined {
    const { folder } = this.#init
    if (folder === undefined) return undefined
    const prefix = shortName(name, key)
    for (const file of filesIn(folder).filter(file => file.startsWith(prefix))) {
      try {
        const { length, ...arena }: SharedArena & { length: number } = JSON.parse(readFileSync(join(folder, file), 'utf8'))
        return openArena(arena).floats(0, length)
      } catch {
        // That trainer has died, or has just replaced its arena.
      }
    }
    return undefined
  }

  #list(name: Name, key: string): void {
    const { folder, arenas } = this.#init
    const { buffer, length } = arenas()[name]
    const arena = arenaOf(buffer)
    if (folder === undefined || arena === undefined || this.#keys[name].includes(key)) return
    try {
      mkdirSync(folder, { recursive: true })
      writeFileSync(this.#pathOf(name, key), JSON.stringify({ ...arena.share(), length }))
      this.#keys[name].push(key)
    } catch {
      // A job trains on with a full disk, which its checkpoints report. The other trainers then make copies of their own.
    }
  }

  #pathOf(name: Name, key: string): string {
    return join(this.#init.folder!, `${shortName(name, key)}.${this.#id}`)
  }

  /** Waits until no other trainer writes the state of a key. @returns a function that ends this one's turn; it is idempotent */
  async #lock(key: string, givesUp: () => boolean): Promise<() => void> {
    const { folder } = this.#init
    let unlock: (() => void) | undefined
    while (folder !== undefined) {
      unlock = await acquireHostLock(`state/${shortName(folder, key)}`)
      if (unlock !== undefined || givesUp()) break
      await sleep(POLL_INTERVAL_MS)
    }
    return () => {
      unlock?.()
      unlock = undefined
    }
  }
}

function hashKey({ step, hash }: { step: number; hash: string }): string {
  return `hash ${hash} at step ${step}`
}

function shortName(...texts: string[]): string {
  return createHash('sha256').update(JSON.stringify(texts)).digest('hex').slice(0, 32)
}

/** Returns an arena that takes no memory until it is used. */
function unallocated(floats: number): Float32Array {
  return floats === 0 ? new Float32Array(0) : createArena(4 * floats, { lazy: true, freed: 4 * floats }).floats(0, floats)
}

function unmap(values: Float32Array | undefined): void {
  if (values !== undefined) arenaOf(values.buffer)?.close()
}

function filesIn(folder: string): string[] {
  return existsSync(folder) ? readdirSync(folder) : []
}
