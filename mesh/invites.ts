import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { AdmissionError, checkFormatVersion, type Logger, NotFoundError, UnreachableError } from '../common/index.ts'
import { type Authority, CLOCK_TOLERANCE_MS, encodeShortInvite, type InviteTerms, parseInvite, termsOf } from './admission/index.ts'
import { decodeChecked } from './decode-checked.ts'
import type { MeshRecord, Records } from './records/index.ts'
import type { State } from './state/index.ts'
import type { Survey } from './survey.ts'

/** The kind of the records that describe invites. The key is the invite's id, and only its issuer writes it. No record has the secret. */
const INVITE = 'invite'
/** The kind of the records that withdraw invites. The key is the invite's id. */
export const WITHDRAWAL = 'invite-withdrawal'
const FORMAT_VERSION = 1

const storedSchema = z.object({
  format: z.unknown(),
  issued: z.number(),
  expiry: z.number(),
  once: z.boolean(),
  usedBy: z.string().max(64).nullable()
})
/** The record of a short invite also has the signed part that its token leaves out. */
const grantSchema = z.object({ grant: z.instanceof(Uint8Array).optional() })

/** An invite that has not expired. Times are in milliseconds since 1970. */
export interface InviteInfo {
  id: string
  /** The peer id of the node that has created it. */
  issuer: string
  issued: number
  expiry: number
  /** Whether it admits only one node. */
  once: boolean
  state: 'open' | 'used' | 'withdrawn'
  /** The peer id of the node that has used up an invite for one node; otherwise null. */
  usedBy: string | null
}

export interface InvitesInit {
  authority: Authority
  records: Records
  state: Pick<State, 'fault' | 'history'>
  logger: Logger
  survey(signal?: AbortSignal): Promise<Survey>
}

/** Creates, lists and withdraws the invites of a mesh, and decides whether one that is presented may still be used. */
export class Invites {
  readonly #init: InvitesInit

  constructor(init: InvitesInit) {
    this.#init = init
    // Without the extra capacity, no node could be added and no invite withdrawn once jobs have filled the store.
    init.records.define(INVITE, { owner: 'first', kept: true, room: 2 })
    init.records.define(WITHDRAWAL, { owner: 'any', kept: true, room: 3 })
    init.authority.checkInvitesWith({ grantOf: id => this.#grantOf(id), use: (terms, peer) => this.#use(terms, peer) })
  }

  /** @param options.ttl - the lifetime in ms, one day by default */
  create(addresses: string[], { ttl, once = false, short = false }: { ttl?: number; once?: boolean; short?: boolean }): string {
    const { authority } = this.#init
    const token = authority.invite(addresses, ttl, once)
    const invite = parseInvite(token, authority.now())
    this.#write(termsOf(invite.grant), null, short ? invite.grant : undefined)
    return short ? encodeShortInvite(invite, authority.identity.peer) : token
  }

  /** Returns the invites that a member would not refuse as expired, oldest first. */
  list(): InviteInfo[] {
    const invites = this.#init.records.list(INVITE).flatMap(record => this.#read(record) ?? [])
    return invites.sort((a, b) => a.issued - b.issued)
  }

  /**
   * Makes all members refuse an invite. The nodes that it has admitted stay.
   *
   * @param invite - its id, or the whole token
   * @throws NotFoundError, or AdmissionError if the token is malformed or has expired
   */
  async withdraw(invite: string, signal?: AbortSignal): Promise<{ id: string; warnings: string[] }> {
    const { authority, records, survey } = this.#init
    const token = /^gm\d/.test(invite) ? parseInvite(invite, authority.now()) : undefined
    if (token !== undefined && token.mesh !== authority.mesh)
      throw new NotFoundError(`the invite is for mesh ${token.mesh}, this one is ${authority.mesh}`)
    const found = this.list().find(({ id }) => id === (token?.id ?? invite)) ?? token
    if (found === undefined)
      throw new NotFoundError(`no invite has the id '${invite.slice(0, 40)}'; give an id from mesh invite list, or the whole token`)
    records.put(WITHDRAWAL, found.id, new Uint8Array(0), { ttl: this.#lifetime(found) })
    const { silent } = await survey(signal)
    const warnings = silent.map(
      peer => `${peer} is not reachable, and accepts the invite until it meets another member while running this release`
    )
    return { id: found.id, warnings: found.once ? [] : warnings }
  }

  /** Only its issuer accepts an invite for one node, because two members could not keep each other from accepting it at the same time. */
  #use(terms: InviteTerms, peer: string): void {
    const { authority, records, state } = this.#init
    const advice = 'ask a member for a new one (mesh invite)'
    if (records.get(WITHDRAWAL, terms.id) !== undefined) throw new AdmissionError(`the invite has been withdrawn; ${advice}`)
    if (!terms.once) return
    const record = records.get(INVITE, terms.id)
    const known = record && this.#read(record)
    // The same node may try again, because it may have missed the answer.
    if (known?.state === 'used' && known.usedBy !== peer) throw new AdmissionError(`the invite has been used by another node; ${advice}`)
    if (terms.issuer !== authority.identity.peer) throw new UnreachableError('only the node that has created this invite accepts it')
    if (known === undefined) throw new AdmissionError(`the node that has created the invite has no record of it; ${advice}`)
    const problem = state.history.behind === undefined ? state.fault() : 'its state folder may be an old copy'
    if (problem !== undefined) throw new UnreachableError(`it cannot keep track of the invite's use at the moment: ${problem}`)
    this.#write(terms, peer, this.#grantOf(terms.id))
  }

  #grantOf(id: string): Uint8Array | undefined {
    const record = this.#init.records.get(INVITE, id)
    return record && decodeChecked(grantSchema, record.payload, `the record of invite ${id} is malformed`).grant
  }

  #write(terms: InviteTerms, usedBy: string | null, grant: Uint8Array | undefined): void {
    const { id, issued, expiry, once } = terms
    const payload = encode({ format: FORMAT_VERSION, issued, expiry, once, usedBy, ...(grant && { grant }) })
    this.#init.records.put(INVITE, id, payload, { ttl: this.#lifetime(terms) })
  }

  #read({ key: id, author: issuer, payload }: MeshRecord): InviteInfo | undefined {
    const { records, logger } = this.#init
    try {
      const { format, ...stored } = decodeChecked(storedSchema, payload, `the record of invite ${id} is malformed`)
      checkFormatVersion(`the record of invite ${id}`, format, FORMAT_VERSION)
      const unusedState = records.get(WITHDRAWAL, id) === undefined ? 'open' : 'withdrawn'
      return { id, issuer, ...stored, state: stored.usedBy === null ? unusedState : 'used' }
    } catch (error) {
      logger.warn((error as Error).message)
      return undefined
    }
  }

  /** Members accept an invite for a little longer than it says, in case their clocks are ahead. */
  #lifetime({ expiry }: { expiry: number }): number {
    return expiry + CLOCK_TOLERANCE_MS + 1000 - this.#init.authority.now()
  }
}
