/**
 * The named tokens of a mesh. A token and its revocation are two replicated records that never change, so no order of arrival can make a
 * revoked token valid again. The mesh drops the records of a node that has left, so each node keeps a copy and writes them again.
 */
import { createHash, randomBytes, timingSafeEqual } from 'node:crypto'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, type Logger, NotFoundError } from '../../common/index.ts'
import { ROLES, TOKEN_PREFIX, type TokenInfo, type TokenOptions } from '../../jobs/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { KeyValue } from '../../mesh/state/index.ts'

const KIND = 'access-token'
const FORMAT_VERSION = 1
const DAY_MS = 86_400_000
const MAX_TTL_MS = 3650 * DAY_MS
const MAX_TOKENS = 1000
const NAME = /^\w[\w.@-]{0,63}$/

const time = z.number().nonnegative().max(8e15)
const tokenSchema = z.object({
  name: z.string().regex(NAME),
  role: z.enum(ROLES),
  created: time,
  expires: time,
  createdBy: z.string().max(64),
  node: z.string().max(64),
  /** The SHA-256 hash of the secret, which is random and therefore needs no salt. */
  hash: z.string().regex(/^[0-9a-f]{64}$/)
})
const revocationSchema = z.object({ revoked: time, expires: time })
type Stored = z.infer<typeof tokenSchema> | z.infer<typeof revocationSchema>

export interface TokensInit {
  mesh: Pick<Mesh, 'peer'> & { records: Pick<Mesh['records'], 'define' | 'list' | 'get' | 'put' | 'on'> }
  kv: Pick<KeyValue, 'entries' | 'put' | 'delete'>
  logger: Logger
}

export const revocationKey = (id: string): string => `${id}/revoked`

export class Tokens {
  readonly #init: TokensInit
  /** The tokens and revocations, by the keys of their records. */
  readonly #known = new Map<string, Stored>()

  constructor(init: TokensInit) {
    this.#init = init
    const { records } = init.mesh
    // Without the extra capacity, the holder of a token could fill the store and could then not be stopped.
    records.define(KIND, { owner: 'any', room: 3 })
    for (const [key, payload] of init.kv.entries()) this.#learn(key, payload, true)
    for (const { key, payload } of records.list(KIND)) this.#learn(key, payload)
    records.on(KIND, ({ key, payload }) => this.#learn(key, payload))
  }

  /** @throws InvalidParametersError */
  create({ name, role, ttl = 365 * DAY_MS }: TokenOptions, createdBy: string): TokenInfo & { token: string } {
    if (typeof name !== 'string' || !NAME.test(name))
      throw new InvalidParametersError(
        `a token's name must have 1 to 64 letters, digits, dots, dashes, underscores or @, not ${shown(name)}`
      )
    if (!ROLES.includes(role)) throw new InvalidParametersError(`a token's role must be one of ${ROLES.join(', ')}, not ${shown(role)}`)
    if (!(typeof ttl === 'number' && ttl >= 1000 && ttl <= MAX_TTL_MS))
      throw new InvalidParametersError(`a token's ttl must be 1000 to ${MAX_TTL_MS} milliseconds, not ${shown(ttl)}`)
    if (this.list().filter(({ revoked }) => revoked === undefined).length >= MAX_TOKENS)
      throw new InvalidParametersError(`the mesh has ${MAX_TOKENS} tokens, which is the limit; revoke some with mesh token revoke`)
    const id = randomBytes(6).toString('hex')
    const token = `${TOKEN_PREFIX}${id}.${randomBytes(32).toString('base64url')}`
    const created = Date.now()
    this.#put(id, { name, role, created, expires: created + Math.round(ttl), createdBy, node: this.#init.mesh.peer, hash: hashOf(token) })
    return { ...this.#info(id)!, token }
  }

  list(): TokenInfo[] {
    return [...this.#known.keys()].flatMap(id => this.#info(id) ?? []).sort((a, b) => a.created - b.created)
  }

  /** @param named - an id or a name @throws NotFoundError, InvalidParametersError */
  revoke(named: string): TokenInfo {
    const byId = this.#info(named)
    const found = byId === undefined ? this.list().filter(({ name, revoked }) => name === named && revoked === undefined) : [byId]
    if (found.length === 0) throw new NotFoundError(`no valid token has the id or the name ${shown(named)}; mesh token list shows them`)
    if (found.length > 1)
      throw new InvalidParametersError(
        `${named} has ${found.length} tokens; give one of their ids: ${found.map(({ id }) => id).join(', ')}`
      )
    const { id, expires, revoked } = found[0]!
    if (revoked === undefined) this.#put(revocationKey(id), { revoked: Date.now(), expires })
    return { ...found[0]!, ...this.#info(id) }
  }

  find(secret: string): TokenInfo | undefined {
    const [id = ''] = secret.slice(TOKEN_PREFIX.length).split('.')
    const stored = this.#known.get(id)
    if (stored === undefined || !('hash' in stored)) return undefined
    return timingSafeEqual(Buffer.from(stored.hash), Buffer.from(hashOf(secret))) ? this.#info(id) : undefined
  }

  has(key: string): boolean {
    return this.#known.has(key)
  }

  /** Writes the records that the mesh lacks, and forgets those of expired tokens. */
  maintain(): void {
    const { mesh, kv } = this.#init
    // A node that lacks a token and its revocation gets the revocation first.
    for (const [key, stored] of [...this.#known].sort(([a], [b]) => b.length - a.length)) {
      if (stored.expires <= Date.now()) {
        this.#known.delete(key)
        kv.delete(key)
      } else if (mesh.records.get(KIND, key) === undefined) this.#put(key, stored)
    }
  }

  #info(id: string): TokenInfo | undefined {
    const stored = this.#known.get(id)
    if (stored === undefined || !('hash' in stored) || stored.expires <= Date.now()) return undefined
    const { hash: _, ...info } = stored
    const revocation = this.#known.get(revocationKey(id))
    return { id, ...info, ...(revocation !== undefined && 'revoked' in revocation && { revoked: revocation.revoked }) }
  }

  #put(key: string, stored: Stored): void {
    const payload = Buffer.from(JSON.stringify({ format: FORMAT_VERSION, ...stored }))
    this.#init.mesh.records.put(KIND, key, payload, { ttl: Math.max(1000, stored.expires - Date.now()) })
  }

  #learn(key: string, payload: Uint8Array, isSaved = false): void {
    if (this.#known.has(key)) return
    try {
      const value = JSON.parse(new TextDecoder().decode(payload))
      checkFormatVersion(`the record of token ${key}`, value.format, FORMAT_VERSION)
      this.#known.set(key, (key.includes('/') ? revocationSchema : tokenSchema).parse(value))
      if (!isSaved) this.#init.kv.put(key, payload)
    } catch (error) {
      this.#init.logger.warn(`cannot read or save the record of token ${key}: ${(error as Error).message}`)
    }
  }
}

function hashOf(secret: string): string {
  return createHash('sha256').update(secret).digest('hex')
}

function shown(value: unknown): string {
  return String(JSON.stringify(value)).slice(0, 80)
}
