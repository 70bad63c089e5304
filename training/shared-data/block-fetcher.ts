import { createHash } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { encode } from 'cborg'
import { z } from 'zod'
import { fromAnyHolder } from '../../actors/index.ts'
import { type Logger, MalformedError, NotFoundError, rendezvousOrder, UnreachableError } from '../../common/index.ts'
import { decodeOrUndefined } from '../../jobs/records.ts'
import type { BulkReads, Mesh } from '../../mesh/index.ts'

/** Returns a signed block. */
export const BLOCK_PROTOCOL = '/gradmesh/data-block/2.0.0'
/** Each signature covers this text. */
const SIGNED_PREFIX = '/gradmesh/data-block/1.0.0'
/** Returns one byte, which is 1 if the node has a block or is fetching it from the submitter. */
export const HAVE_PROTOCOL = '/gradmesh/data-have/1.0.0'

/** While the submitter is available, this many peers are asked for a block first, and for this long. */
const PEERS_TO_ASK = 6
const HAVE_TIMEOUT_MS = 1000
/** Asking the peers costs more than fetching a block below this size from the submitter. */
const MIN_PEER_BYTES = 64 * 1024
/** How long to wait for a node that has a block, such as a submitter that restarts. */
const UNAVAILABLE_TIMEOUT_MS = 120_000
const RETRY_DELAY_MS = 500
const TRAILER_LENGTH_BYTES = 2

/** `line` is the offset of the file's line in the manifest, and 0 for the manifest itself. */
export const requestSchema = z.object({ job: z.string().max(64), line: z.int().nonnegative(), block: z.int().nonnegative() })
export type BlockRequest = z.infer<typeof requestSchema>

const bytesSchema = z.instanceof(Uint8Array)
const signatureSchema = z.object({ signer: z.string(), signature: bytesSchema, certificate: bytesSchema })

/** A block that this node needs. */
export interface WantedBlock {
  request: BlockRequest
  /** Identifies the file, its version and the block's position. */
  key: string
  size: number
  displayName: string
  submitter: string
  /** Returns the nodes that probably have the block. */
  likelyPeers(): string[]
  /** Returns all nodes that could have it. */
  allPeers(): string[]
  /** Throws if the block is no longer needed. */
  checkNeeded(): void
}

/**
 * Appends the submitter's signature over the key and the SHA-256 hash of a block, and the length of that signature. The block is cached and
 * passed on in this form, so every node can verify it without the submitter, which hashes only what is requested.
 */
export function signBlock(mesh: Pick<Mesh, 'sign'>, key: string, data: Uint8Array): Uint8Array {
  const trailer = encode(mesh.sign(statement(key, data)))
  const signed = Buffer.concat([data, trailer, new Uint8Array(TRAILER_LENGTH_BYTES)])
  signed.writeUInt16LE(trailer.length, signed.length - TRAILER_LENGTH_BYTES)
  return signed
}

/** Returns the data of a signed block. */
export function dataOf(signed: Uint8Array): Uint8Array {
  const end = signed.length - TRAILER_LENGTH_BYTES
  return signed.subarray(0, Math.max(0, end - ((signed[end] ?? 0) + 256 * (signed[end + 1] ?? 0))))
}

function statement(key: string, data: Uint8Array): Uint8Array {
  return Buffer.concat([Buffer.from(`${SIGNED_PREFIX} ${key}\n`), createHash('sha256').update(data).digest()])
}

/** Gets signed blocks from other nodes. It prefers peers to the submitter, whose link would otherwise limit the whole job. */
export class BlockFetcher {
  /** The keys of the blocks that are being fetched from their submitter. A peer may wait for these without the risk of a cycle. */
  readonly fromSubmitter = new Set<string>()
  readonly #mesh: Mesh
  readonly #logger: Logger
  readonly #closed: AbortSignal
  readonly #reads: BulkReads
  /** The submitters whose absence has been logged. */
  readonly #reported = new Set<string>()

  constructor(mesh: Mesh, reads: BulkReads, logger: Logger, closed: AbortSignal) {
    this.#reads = reads
    this.#mesh = mesh
    this.#logger = logger
    this.#closed = closed
  }

  /** @throws UnreachableError if no node has had the block for two minutes, or the submitter's error if it cannot read the file */
  async fetch(wanted: WantedBlock): Promise<Uint8Array> {
    const { key, submitter } = wanted
    const deadline = performance.now() + UNAVAILABLE_TIMEOUT_MS
    for (let attempt = 0; ; attempt++) {
      wanted.checkNeeded()
      const available = this.#mesh.alive({ withClients: true }).includes(submitter)
      const likely = (): string[] => (wanted.size < MIN_PEER_BYTES ? [] : rendezvousOrder(key, wanted.likelyPeers()).slice(0, PEERS_TO_ASK))
      const signed = await this.#fromPeers(wanted, available && attempt === 0 ? likely() : wanted.allPeers())
      if (signed !== undefined) return signed
      this.fromSubmitter.add(key)
      try {
        if (available) return await this.#from(submitter, wanted)
      } catch (error) {
        // The file has changed, has been deleted or cannot be read. A restarted submitter may not know the job yet, so this is tried again.
        const isFinal = (error as { exitCode?: number }).exitCode === 2 && (attempt >= 3 || !(error instanceof NotFoundError))
        if (isFinal) throw error
        this.#logger.debug(`cannot get a block of ${wanted.displayName} from its submitter: ${(error as Error).message}`)
      } finally {
        this.fromSubmitter.delete(key)
      }
      const missing = `no reachable node has all of ${wanted.displayName}, which ${this.#mesh.hostName(submitter)} shares`
      if (performance.now() > deadline) throw new UnreachableError(`${missing}; keep that node running until the job ends`)
      if (attempt > 1 && !this.#reported.has(submitter)) {
        this.#reported.add(submitter)
        this.#logger.warn(`${missing}; waiting for that node`)
      }
      await sleep(RETRY_DELAY_MS, undefined, { signal: this.#closed })
    }
  }

  async #fromPeers(wanted: WantedBlock, peers: string[]): Promise<Uint8Array | undefined> {
    const request = encode(wanted.request)
    const others = new Set(peers.filter(peer => peer !== this.#mesh.peer && peer !== wanted.submitter))
    const has = async (peer: string): Promise<string | undefined> => {
      const options = { deadline: HAVE_TIMEOUT_MS, signal: this.#closed }
      // A peer that does not answer counts as not having the block.
      const reply = await this.#mesh.request(peer, HAVE_PROTOCOL, request, options).catch(() => undefined)
      return reply?.[0] === 1 ? peer : undefined
    }
    async function* holders(): AsyncGenerator<string> {
      for await (const peer of [...others].map(has)) if (peer !== undefined) yield peer
    }
    const onError = (error: Error, peer: string): void => {
      const level = error instanceof MalformedError ? 'warn' : 'debug'
      this.#logger[level](`cannot get a block of ${wanted.displayName} from ${peer}: ${error.message}`)
    }
    const missing = new NotFoundError(`no peer has a block of ${wanted.displayName}`)
    // If no peer delivers the block, the submitter is asked.
    return await fromAnyHolder(holders(), peer => this.#from(peer, wanted), { missing, onError }).catch(() => undefined)
  }

  #read(peer: string, { request, size, submitter }: WantedBlock): Promise<Uint8Array> {
    const signal = this.#closed
    // A peer may wait for its own fetch from the submitter. A window for each role keeps two peers from waiting for each other's room.
    const window = this.#reads.window(peer, peer === submitter ? undefined : 'forwarded')
    return this.#reads.read(peer, BLOCK_PROTOCOL, request, { bytes: size, priority: 'awaited', signal, window })
  }

  async #from(peer: string, wanted: WantedBlock): Promise<Uint8Array> {
    const { request, key, submitter } = wanted
    const signed = await this.#read(peer, wanted)
    const data = dataOf(signed)
    const signature = signatureSchema.safeParse(decodeOrUndefined(signed.subarray(data.length, -TRAILER_LENGTH_BYTES))).data
    try {
      if (signature?.signer !== submitter) throw new Error('it is not signed by the submitter')
      this.#mesh.verify(statement(key, data), signature)
    } catch (cause) {
      throw new MalformedError(`a block of shared data from ${peer} is invalid: ${(cause as Error).message}`, { cause })
    }
    this.#logger.debug(`received block ${request.block} of file ${request.line} of job ${request.job} from ${peer}`)
    if (peer === submitter) this.#reported.delete(submitter)
    return signed
  }
}
