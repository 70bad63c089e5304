import { readdir, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { type Logger, MalformedError, NotFoundError, orAborted } from '../../common/index.ts'
import { BulkReads, type Mesh, type Priority } from '../../mesh/index.ts'
import { isDiskFull } from '../../system/disk/index.ts'
import type { Content, ReadRange } from './content.ts'
import { downloadRest } from './download.ts'
import { Holders } from './holders.ts'
import { LocalContent } from './local-content.ts'
import { PartialFile } from './partial-file.ts'
import { AWAITED_PROTOCOL, CONTENT_ID, DONE_PROTOCOL, NO_ROOM_PROTOCOL, PIECE_PROTOCOL, pieceSchema } from './protocol.ts'
import { Trees } from './trees.ts'

/** A node counts as a reader for this long after its last piece, unless it says that it is done. */
const READER_TIMEOUT_MS = 30_000
/** For this long after a node had no room for a file, nobody waits for its copies. */
const NO_ROOM_MS = 10_000
/** How long another reader waits for a piece that this node is still fetching. It then turns to the holders. */
const FORWARD_TIMEOUT_MS = 20_000
/** How long a partial file is kept after it last grew. */
const PARTIAL_TTL_MS = 86_400_000

export interface ContentStoreInit {
  mesh: Mesh
  logger: Logger
  /** The folder for partial files. */
  folder: string
  closed: AbortSignal
  /** The first and last port on which to accept data connections. @default any free port */
  ports?: readonly [number, number] | undefined
}

export interface FetchOptions {
  /** Names the content in errors. */
  name: string
  /** Returns the nodes that may have the content. It is called again during the transfer. */
  holders(): readonly string[]
  /** @default 'awaited' */
  priority?: Priority | undefined
  /** How long to wait while no live node has the content. @default 0 */
  patienceMs?: number
  /** Where the partial file is kept, if the caller wants to delete it with other files. @default the store's folder */
  partialFolder?: string
  signal?: AbortSignal | undefined
  /** Receives the number of bytes that are on this node. */
  onProgress?(bytes: number): void
}

type DownloadOptions = FetchOptions & { signal: AbortSignal; joinsTree?: boolean }

interface Running {
  done: Promise<void>
  /** The first caller runs the transfer. The others wait for it, and then find the content on this node. */
  callers: Set<FetchOptions>
  isAwaitedElsewhere: boolean
  file?: PartialFile
}

/** Keeps a node's files by their content, serves them to other nodes, and fetches theirs. See docs/internals/files.md. */
export class ContentStore {
  readonly reads: BulkReads
  readonly #init: ContentStoreInit
  readonly #local = new LocalContent()
  readonly #trees: Trees
  readonly #running = new Map<string, Running>()
  /** For each content id, the nodes that are fetching it from this one, with the timers that forget them. */
  readonly #readers = new Map<string, Map<string, NodeJS.Timeout>>()
  /** When each node last had no room for this one's content. */
  readonly #fullAt = new Map<string, number>()

  constructor(init: ContentStoreInit) {
    this.#init = init
    this.reads = new BulkReads(init)
    this.#trees = new Trees({ ...init, onReader: (cid, peer) => this.addReader(cid, peer) })
  }

  /** Starts to serve content. Returns functions that end that. */
  start(): (() => void)[] {
    const { mesh, logger } = this.#init
    return [
      this.reads.serve(PIECE_PROTOCOL, pieceSchema, async ({ cid, offset, length, waits }, from) => {
        const piece = (waits && (await this.#forward(cid, offset, length, waits))) ?? (await this.#local.read(cid, offset, length))
        this.addReader(cid, from)
        return piece
      }),
      this.#trees.serve(),
      mesh.onNotify(DONE_PROTOCOL, (from, message) => {
        const cid = Buffer.from(message).toString()
        this.#trees.finished(cid, from)
        this.#removeReader(cid, from)
      }),
      mesh.onNotify(NO_ROOM_PROTOCOL, (from, cid) => {
        this.#fullAt.set(from, performance.now())
        this.#removeReader(Buffer.from(cid).toString(), from)
      }),
      mesh.onNotify(AWAITED_PROTOCOL, (_, cid) => {
        const running = this.#running.get(Buffer.from(cid).toString())
        if (running !== undefined) running.isAwaitedElsewhere = true
      }),
      () => void this.reads.close().catch(error => logger.debug(`cannot close the channels for files: ${error.message}`))
    ]
  }

  /**
   * Serves a file from where it lies, until it changes. If this node has its content already, the file becomes a hard link to that.
   *
   * @param options.isForeign - the file is a user's, so it is never replaced or linked
   */
  add(content: Content, path: string, { isForeign = false } = {}): Promise<void> {
    return this.#local.add(content, path, isForeign)
  }

  /** @see LocalContent.isUnchanged */
  isUnchanged(path: string): Promise<boolean> {
    return this.#local.isUnchanged(path)
  }

  /** @see LocalContent.linksOf */
  linksOf(path: string): string[] {
    return this.#local.linksOf(path)
  }

  /** Sets the listener for files that cannot be served because they have changed. @returns a function that removes it */
  onChanged(listener: (path: string) => void): () => void {
    this.#local.onChanged = listener
    return () => {
      this.#local.onChanged = undefined
    }
  }

  /** Serves content that is not one file. @returns a function that ends that */
  provide(content: Content, read: ReadRange): () => void {
    return this.#local.provide(content, read)
  }

  /** Stops serving a file, or all files below a folder. It deletes nothing. */
  remove(path: string): void {
    this.#local.remove(path)
  }

  /**
   * Creates a file with this content, and then serves it. The file appears only once it has been verified. After a failure or a restart,
   * the next call continues where this one has stopped.
   *
   * @param path - must be on the file system of the partial file
   * @throws NotFoundError if no live node has the content, or MalformedError if the copies of all holders are damaged
   */
  async fetch(content: Content, path: string, options: FetchOptions): Promise<void> {
    const { cid } = content
    const what = `the transfer of ${options.name}`
    if (!CONTENT_ID.test(cid)) throw new MalformedError(`${options.name} has an invalid content id`)
    while (this.#running.has(cid)) {
      const { done, callers } = this.#running.get(cid)!
      callers.add(options)
      await orAborted(Promise.allSettled([done]), what, options.signal).finally(() => callers.delete(options))
    }
    const running = { done: Promise.resolve(), callers: new Set([options]), isAwaitedElsewhere: false }
    this.#running.set(cid, running)
    running.done = this.#obtain(content, path, options, running).finally(() => this.#running.delete(cid))
    await orAborted(running.done, what, options.signal)
    options.onProgress?.(content.bytes)
  }

  /** Whether another node is fetching this content from this one. */
  isBeingRead({ cid }: Content): boolean {
    return this.#readers.has(cid)
  }

  /** Whether another node can store copies, as far as this one knows. */
  hasRoom(peer: string): boolean {
    const fullAt = this.#fullAt.get(peer) ?? Number.NEGATIVE_INFINITY
    return performance.now() - fullAt > NO_ROOM_MS && this.#init.mesh.capabilities(peer)?.storageFault === undefined
  }

  /** Tells the nodes that are fetching this content that somebody waits for their copies. */
  markAwaited({ cid }: Content): void {
    for (const peer of this.#readers.get(cid)?.keys() ?? []) this.#init.mesh.notify(peer, AWAITED_PROTOCOL, Buffer.from(cid))
  }

  /** Deletes the partial files in a folder that have not grown for a day, or whose content id is no longer wanted. */
  async sweep(folder = this.#init.folder, isWanted: (cid: string) => boolean = () => true): Promise<void> {
    for (const cid of await readdir(folder).catch(() => [])) {
      const { mtimeMs = 0 } = (await stat(join(folder, cid)).catch(() => undefined)) ?? {}
      const isKept = this.#running.has(cid) || (Date.now() - mtimeMs < PARTIAL_TTL_MS && isWanted(cid))
      if (!isKept) await rm(join(folder, cid), { force: true })
    }
  }

  /** Returns a piece of content that this node is fetching, or undefined once that transfer has ended. */
  async #forward(cid: string, offset: number, length: number, priority: Priority): Promise<Uint8Array | undefined> {
    const running = this.#running.get(cid)
    if (running === undefined) return undefined
    if (priority === 'awaited') running.isAwaitedElsewhere = true
    const signal = AbortSignal.timeout(FORWARD_TIMEOUT_MS)
    const piece = await running.file?.read(offset, length, signal)
    if (piece === undefined) await orAborted(Promise.allSettled([running.done]), 'the wait for a piece', signal)
    return piece
  }

  async #obtain(content: Content, path: string, options: FetchOptions, running: Running): Promise<void> {
    if (await this.#local.place(content, path)) return
    const { mesh, closed, folder } = this.#init
    const signal = options.signal === undefined ? closed : AbortSignal.any([closed, options.signal])
    const file = await PartialFile.open(join(options.partialFolder ?? folder, content.cid), signal)
    running.file = file
    try {
      await this.#complete(content, file, { ...options, signal }, running)
      await file.moveTo(path)
    } catch (error) {
      if (!isDiskFull(error)) throw error
      for (const peer of options.holders()) if (peer !== mesh.peer) mesh.notify(peer, NO_ROOM_PROTOCOL, Buffer.from(content.cid))
      // The node needs the last space on its disk more than this file does.
      await file.clear()
      throw error
    } finally {
      await file.close()
    }
    await this.#local.add(content, path, false)
  }

  /** Only the whole file can be verified. If it is wrong, each holder is tried alone, which finds the one whose copy is damaged. */
  async #complete(content: Content, file: PartialFile, options: DownloadOptions, running: Running): Promise<void> {
    await this.#download(content, file, { ...options, joinsTree: true }, running)
    if (file.matches(content)) return
    for (const peer of options.holders()) {
      await file.clear()
      try {
        await this.#download(content, file, { ...options, holders: () => [peer], patienceMs: 0 }, running)
        if (file.matches(content)) return
        this.#init.logger.warn(`the copy of ${options.name} on ${peer} is damaged`)
      } catch (error) {
        if (!(error instanceof NotFoundError)) throw error
      }
    }
    await file.clear()
    throw new MalformedError(`${options.name}: the received data does not match the content id ${content.cid}`)
  }

  async #download(content: Content, file: PartialFile, options: DownloadOptions, running: Running): Promise<void> {
    const { mesh } = this.#init
    const { name, signal, patienceMs = 0 } = options
    const alive = () => mesh.alive({ withClients: true }).filter(peer => peer !== mesh.peer)
    const holders = new Holders({ name, candidates: options.holders, alive, patienceMs })
    const priority = (): Priority => {
      const isAwaited = running.isAwaitedElsewhere || [...running.callers].some(caller => caller.priority !== 'background')
      return isAwaited ? 'awaited' : 'background'
    }
    const onProgress = (bytes: number) => {
      for (const caller of running.callers) caller.onProgress?.(bytes)
    }
    const ended = new AbortController()
    if (options.joinsTree) await this.#trees.follow(content, holders, AbortSignal.any([signal, ended.signal]))
    await downloadRest({ content, file, reads: this.reads, holders, signal, priority, onProgress }).finally(() => ended.abort())
    for (const peer of holders.used) mesh.notify(peer, DONE_PROTOCOL, Buffer.from(content.cid))
  }

  /** Notes that a node has just read a piece of some content. */
  addReader(cid: string, peer: string): void {
    const readers = this.#readers.get(cid) ?? new Map<string, NodeJS.Timeout>()
    const timer = readers.get(peer)?.refresh() ?? setTimeout(() => this.#removeReader(cid, peer), READER_TIMEOUT_MS).unref()
    this.#readers.set(cid, readers.set(peer, timer))
  }

  #removeReader(cid: string, peer: string): void {
    const readers = this.#readers.get(cid)
    clearTimeout(readers?.get(peer))
    if (readers?.delete(peer) && readers.size === 0) this.#readers.delete(cid)
  }
}
