import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { AdmissionError, type Logger, MalformedError, NotFoundError, orAborted, rendezvousOrder } from '../../common/index.ts'
import { decodeChecked, type Mesh } from '../../mesh/index.ts'
import { chunksOf, download, fromAnyHolder, readAll, sharedFetch, verified } from '../transfer.ts'
import type { CodeStore } from './code-store.ts'
import { openManifest, type SignedManifest } from './manifest.ts'

/** Streams a bundle to the requester: first the signed manifest, then the code. */
const CODE_PROTOCOL = '/gradmesh/code/1.0.0'
/** Asks a member to store a replica of a bundle. The member fetches it from the requester. */
const KEEP_PROTOCOL = '/gradmesh/code-keep/1.0.0'

/** The number of members that store each bundle. */
const BUNDLE_REPLICAS = 3
/** The number of members that are asked for a bundle before it counts as lost. */
const MAX_FETCH_PEERS = 32
const KEEP_TIMEOUT_MS = 30_000
/** A member gets more time for a large bundle, as if its link had this speed. */
const MIN_BYTES_PER_MS = 1000
/** A member that has not sent the whole bundle within this time is skipped. */
const FETCH_TIMEOUT_MS = 120_000

export type DeliveryMesh = Pick<Mesh, 'peer' | 'hostName' | 'alive' | 'handle' | 'handleStream' | 'request' | 'stream' | 'verify'>

const requestSchema = z.strictObject({ version: z.string().max(128) })

/** Replicates and fetches bundles. Any member may serve a bundle, because the receiver verifies its hash and signature. */
export class Delivery {
  readonly #mesh: DeliveryMesh
  readonly #store: CodeStore
  readonly #logger: Logger
  readonly #fetching = new Map<string, Promise<SignedManifest>>()
  readonly #offs: (() => void)[]

  constructor(mesh: DeliveryMesh, store: CodeStore, logger: Logger) {
    this.#mesh = mesh
    this.#store = store
    this.#logger = logger
    this.#offs = [
      mesh.handleStream(CODE_PROTOCOL, request => this.#serve(versionOf(request))),
      mesh.handle(KEEP_PROTOCOL, async (request, { from, signal }) => {
        await this.obtain(versionOf(request), { first: from, signal })
        return new Uint8Array(0)
      })
    ]
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  /** Returns those of `members` that should store a bundle. */
  keepers(version: string, members: readonly string[] = this.#mesh.alive()): string[] {
    return rendezvousOrder(`code/${version}`, members).slice(0, BUNDLE_REPLICAS)
  }

  /**
   * Returns a bundle's verified manifest. If this node has no valid copy of the bundle, it first fetches and stores one.
   *
   * @throws NotFoundError if none of the members asked has the bundle
   * @throws MalformedError, AdmissionError, VersionError if the bundle is corrupt, is not signed by a member, or needs a newer runtime
   */
  async obtain(version: string, { first, signal }: { first?: string; signal?: AbortSignal } = {}): Promise<SignedManifest> {
    if (this.#store.has(version)) {
      try {
        return openManifest(await this.#store.envelope(version), version, this.#mesh.verify)
      } catch (error) {
        // The signer is no longer a member, but another member may have signed the same code since.
        if (!(error instanceof AdmissionError)) throw error
      }
    }
    // Concurrent callers share one fetch, which continues if one of them aborts.
    const running = sharedFetch(this.#fetching, version, () => this.#search(version, first))
    return await orAborted(running, `fetching bundle ${version}`, signal)
  }

  /**
   * Replicates a bundle that this node holds. A member that fails is replaced by the next one in rendezvous order.
   *
   * @param options.refused - called with the error of each member that fails
   * @returns the members that now store the bundle
   */
  async spread(
    version: string,
    options: { members?: string[]; signal?: AbortSignal; refused?: (error: Error) => void } = {}
  ): Promise<string[]> {
    const { members = this.#mesh.alive(), signal } = options
    const holders: string[] = []
    const deadline = KEEP_TIMEOUT_MS + Math.ceil(this.#store.bytesOf(version) / MIN_BYTES_PER_MS)
    for (const peer of rendezvousOrder(`code/${version}`, members)) {
      if (holders.length >= BUNDLE_REPLICAS || signal?.aborted) break
      try {
        if (peer !== this.#mesh.peer) await this.#mesh.request(peer, KEEP_PROTOCOL, encode({ version }), { deadline, signal })
        holders.push(peer)
      } catch (error) {
        this.#logger.warn(`${this.#mesh.hostName(peer)} failed to store bundle ${version}: ${(error as Error).message}`)
        options.refused?.(error as Error)
      }
    }
    return holders
  }

  #search(version: string, first: string | undefined): Promise<SignedManifest> {
    const others = rendezvousOrder(
      `code/${version}`,
      this.#mesh.alive().filter(p => p !== this.#mesh.peer && p !== first)
    )
    const peers = [...(first === undefined ? [] : [first]), ...others].slice(0, MAX_FETCH_PEERS)
    return fromAnyHolder(peers, peer => this.#fetch(peer, version), {
      missing: new NotFoundError(`no live member holds bundle ${version}; restart a node that holds it, or deploy it again`),
      onError: (error, peer) => this.#logger.warn(`cannot fetch bundle ${version} from ${this.#mesh.hostName(peer)}: ${error.message}`)
    })
  }

  async #fetch(peer: string, version: string): Promise<SignedManifest> {
    const name = `bundle ${version}`
    const items = download(this.#mesh, peer, CODE_PROTOCOL, encode({ version }), { signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) })
    try {
      const envelope = await items.next()
      if (envelope.done) throw new MalformedError(`${name}: the peer sent an empty response`)
      const signed = openManifest(envelope.value, version, this.#mesh.verify)
      const { bytes, code: cid } = signed.manifest
      await this.#store.put(signed, await readAll(verified(items, { name, bytes, cid }), name, bytes))
      return signed
    } finally {
      // The stream is still open if the manifest was refused.
      await items.return(undefined)
    }
  }

  async *#serve(version: string): AsyncGenerator<Uint8Array> {
    const code = await this.#store.code(version)
    yield await this.#store.envelope(version)
    yield* chunksOf(code)
  }
}

function versionOf(request: Uint8Array): string {
  return decodeChecked(requestSchema, request, 'malformed bundle request: expected a version').version
}
