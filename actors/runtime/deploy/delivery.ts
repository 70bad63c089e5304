import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import {
  AdmissionError,
  type Logger,
  MAX_BULK_CHUNK,
  MalformedError,
  NotFoundError,
  orAborted,
  rendezvousOrder
} from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { CodeStore } from './code-store.ts'
import { checkCode, openManifest, type SignedManifest } from './manifest.ts'

/** Gives a bundle to whoever asks: its signed manifest, then its code. */
const CODE_PROTOCOL = '/gradmesh/code/1.0.0'
/** Asks a member to keep a bundle, which it fetches from the one that asks. */
const KEEP_PROTOCOL = '/gradmesh/code-keep/1.0.0'

/** Members that keep a bundle. */
const KEEPERS = 3
/** Members that are asked for a bundle before it counts as lost. */
const ASKED = 32
const KEEP_DEADLINE = 30_000
/** A holder that has not given all of a bundle by then is passed over, ms. */
const FETCH_DEADLINE = 120_000

export type DeliveryMesh = Pick<Mesh, 'peer' | 'hostName' | 'alive' | 'handle' | 'handleStream' | 'request' | 'stream' | 'verify'>

const requestSchema = z.strictObject({ version: z.string().max(128) })

/** Bundles on their way between members. Whoever holds one may give it: what arrives proves itself. */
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
      mesh.handleStream(CODE_PROTOCOL, request => this.#give(versionOf(request))),
      mesh.handle(KEEP_PROTOCOL, async (request, { from, signal }) => {
        await this.obtain(versionOf(request), { first: from, signal })
        return new Uint8Array(0)
      })
    ]
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  /** Who is to keep a bundle, of `members`. */
  keepers(version: string, members: readonly string[] = this.#mesh.alive()): string[] {
    return rendezvousOrder(`code/${version}`, members).slice(0, KEEPERS)
  }

  /**
   * A bundle that this node holds afterwards, from its disk or any holder.
   *
   * @throws NotFoundError when no member that was asked holds it
   * @throws MalformedError, AdmissionError, VersionError when what a holder gave is not it, or not signed by a member
   */
  async obtain(version: string, { first, signal }: { first?: string; signal?: AbortSignal } = {}): Promise<SignedManifest> {
    if (this.#store.has(version)) {
      try {
        return openManifest(await this.#store.envelope(version), version, this.#mesh.verify)
      } catch (error) {
        // Somebody else may have signed the same code since.
        if (!(error instanceof AdmissionError)) throw error
      }
    }
    // Shared by all that ask for it: whoever gives up leaves it to the others.
    const running = this.#fetching.get(version) ?? this.#search(version, first).finally(() => this.#fetching.delete(version))
    this.#fetching.set(version, running)
    return await orAborted(running, `fetching bundle ${version}`, signal)
  }

  /**
   * Has the keepers of a bundle that this node holds keep it. @returns who does
   *
   * @param options.refused - told of each that does not, and why
   */
  async spread(
    version: string,
    options: { members?: string[]; signal?: AbortSignal; refused?: (error: Error) => void } = {}
  ): Promise<string[]> {
    const { members = this.#mesh.alive(), signal } = options
    const holders: string[] = []
    for (const peer of rendezvousOrder(`code/${version}`, members)) {
      if (holders.length >= KEEPERS || signal?.aborted) break
      if (peer === this.#mesh.peer) {
        holders.push(peer)
        continue
      }
      try {
        const more = signal === undefined ? {} : { signal }
        await this.#mesh.request(peer, KEEP_PROTOCOL, encode({ version }), { deadline: KEEP_DEADLINE, ...more })
        holders.push(peer)
      } catch (error) {
        this.#logger.warn(`${this.#mesh.hostName(peer)} does not keep bundle ${version}: ${(error as Error).message}`)
        options.refused?.(error as Error)
      }
    }
    return holders
  }

  async #search(version: string, first: string | undefined): Promise<SignedManifest> {
    const others = rendezvousOrder(
      `code/${version}`,
      this.#mesh.alive().filter(p => p !== this.#mesh.peer && p !== first)
    )
    let last: Error = new NotFoundError(
      `no member that is alive holds bundle ${version}; it is there again when a holder is, or deploy it again`
    )
    for (const peer of [...(first === undefined ? [] : [first]), ...others].slice(0, ASKED)) {
      try {
        return await this.#fetch(peer, version)
      } catch (error) {
        if (!(error instanceof NotFoundError)) {
          last = error as Error
          this.#logger.warn(`bundle ${version} from ${this.#mesh.hostName(peer)} was refused: ${last.message}`)
        }
      }
    }
    throw last
  }

  async #fetch(peer: string, version: string): Promise<SignedManifest> {
    const items = this.#mesh.stream(peer, CODE_PROTOCOL, encode({ version }), { signal: AbortSignal.timeout(FETCH_DEADLINE) })
    let signed: SignedManifest | undefined
    const parts: Uint8Array[] = []
    let size = 0
    for await (const item of items) {
      if (signed === undefined) {
        signed = openManifest(item, version, this.#mesh.verify)
        continue
      }
      size += item.byteLength
      if (size > signed.manifest.bytes)
        throw new MalformedError(`bundle ${version}: more than the ${signed.manifest.bytes} bytes of its manifest`)
      parts.push(item)
    }
    if (signed === undefined) throw new MalformedError(`bundle ${version}: its holder gave nothing`)
    const code = Buffer.concat(parts)
    checkCode(signed, code)
    await this.#store.put(signed, code)
    return signed
  }

  async *#give(version: string): AsyncGenerator<Uint8Array> {
    const code = await this.#store.code(version)
    yield await this.#store.envelope(version)
    for (let at = 0; at < code.byteLength; at += MAX_BULK_CHUNK) yield code.subarray(at, at + MAX_BULK_CHUNK)
  }
}

function versionOf(request: Uint8Array): string {
  try {
    return requestSchema.parse(decode(request)).version
  } catch {
    throw new MalformedError('a request for a bundle names its version')
  }
}
