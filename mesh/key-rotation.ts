import { createHash } from 'node:crypto'
import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, type Logger, TooLargeError } from '../common/index.ts'
import { type Authority, hasRetiredKey } from './admission/index.ts'
import { decodeChecked } from './decode-checked.ts'
import type { Host } from './host.ts'
import { publicKeyOf } from './identity/index.ts'
import { MAX_TTL_MS, type MeshRecord, type Records } from './records/index.ts'
import type { Survey } from './survey.ts'

/** The kind of the records that replace the shared key. The key of the record is the peer id of the new one. */
export const ROTATION = 'key-rotation'
const FORMAT_VERSION = 1
/** A node that stays is stored as this many bytes of a hash, so that all of them fit into one record. */
const DIGEST_BYTES = 12
const MAX_KEPT = 3900

const rotationSchema = z.object({ format: z.unknown(), retired: z.array(z.string().max(64)).max(64), kept: z.instanceof(Uint8Array) })

export interface KeyRotationInit {
  authority: Authority
  records: Records
  host: Pick<Host, 'peers' | 'certificate' | 'disconnect'>
  logger: Logger
  survey(signal?: AbortSignal): Promise<Survey>
}

/** The result of replacing the shared key. */
export interface RotatedKey {
  /** Certifies the new key. A key file needs it. */
  certificate: Uint8Array
  warnings: string[]
}

/**
 * Replaces the shared key of a mesh. The mesh keeps its name, and so all of its state: a member certifies the new key, and the old ones
 * remain valid only for the nodes that were known at that time.
 */
export class KeyRotation {
  readonly #init: KeyRotationInit
  /** The keys that have replaced others. The first version of each record counts. */
  readonly #keys = new Set<string>()
  readonly stop: () => void

  constructor(init: KeyRotationInit) {
    this.#init = init
    const { records } = init
    // A leaked key may have been used to fill the store.
    records.define(ROTATION, { owner: 'any', kept: true, room: 3 })
    for (const record of records.list(ROTATION)) this.#learn(record)
    this.stop = records.on(ROTATION, record => this.#learn(record))
  }

  /**
   * Certifies a new key and retires all others.
   *
   * @param key - the peer id of the new key, whose secret stays with the caller
   * @param options.signers - further nodes whose signatures must stay valid
   */
  async rotate(key: string, options: { signers?: string[]; signal?: AbortSignal } = {}): Promise<RotatedKey> {
    const { authority, records, survey } = this.#init
    const { signers = [], signal } = options
    publicKeyOf(key)
    const { known } = await survey(signal)
    // The author of a record may have left before any of today's members joined.
    const nodes = new Set([authority.identity.peer, ...known, ...records.authors(), ...signers])
    const keys = [authority.chain()!.links[0]!.issuer, ...this.#keys]
    if (nodes.has(key) || keys.includes(key)) throw new InvalidParametersError('the new key must be one that this mesh has never used')
    const kept = [...nodes].filter(peer => authority.revoked(peer) === undefined && !keys.includes(peer))
    if (kept.length > MAX_KEPT)
      throw new TooLargeError(`the key cannot be rotated because this mesh has had ${kept.length} nodes; the limit is ${MAX_KEPT}`)
    const certificate = authority.certifyKey(key)
    const retired = keys.filter(old => authority.retired(old) === undefined)
    records.put(ROTATION, key, encode({ format: FORMAT_VERSION, retired, kept: Buffer.concat(kept.map(digestOf)) }), { ttl: MAX_TTL_MS })
    // The caller needs the certificate now that the old key is retired, so this is not aborted.
    const { silent } = await survey()
    const warnings = silent.map(
      peer => `${peer} is not reachable, and accepts the old key until it meets another member while running this release`
    )
    return { certificate, warnings }
  }

  #learn({ key, payload }: MeshRecord): void {
    const { authority, records, host, logger } = this.#init
    if (this.#keys.has(key)) return
    try {
      const { format, retired, kept } = decodeChecked(rotationSchema, payload, 'the record is malformed')
      checkFormatVersion('the record', format, FORMAT_VERSION)
      const digests = new Set(
        Buffer.from(kept)
          .toString('hex')
          .match(new RegExp(`.{${2 * DIGEST_BYTES}}`, 'g'))
      )
      for (const old of retired) authority.retire(old, peer => digests.has(digestOf(peer).toString('hex')))
      this.#keys.add(key)
    } catch (error) {
      logger.error(`a rotation of the shared key cannot be applied, so this node accepts the old key: ${(error as Error).message}`)
      return
    }
    // A node may have used the old key before this one heard of the rotation, and other members may have passed its records on.
    records.forgetRetired()
    for (const peer of host.peers()) {
      const chain = host.certificate(peer)
      if (chain !== undefined && hasRetiredKey(chain.links, authority.retired)) void host.disconnect(peer)
    }
  }
}

function digestOf(peer: string): Buffer {
  return createHash('sha256').update(`gradmesh kept node 1\n${peer}`).digest().subarray(0, DIGEST_BYTES)
}
