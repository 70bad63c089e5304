import { z } from 'zod'
import { AdmissionError, InvalidParametersError, repeat } from '../../common/index.ts'
import {
  type AccessService,
  type AgentContext,
  type AuditEntry,
  type CallOptions,
  localCaller,
  type TokenInfo,
  type TokenOptions
} from '../../jobs/index.ts'
import { describeInvite } from '../../mesh/admission/index.ts'
import type { KeyValue } from '../../mesh/state/index.ts'
import { AuditLog, auditEntrySchema } from './audit-log.ts'
import { revocationKey, Tokens } from './tokens.ts'

/** Asks a node to fetch the record of a token from the caller. The reply is 1 if the node has it then. */
const CONFIRM_PROTOCOL = '/gradmesh/token-confirm/1.0.0'
const AUDIT_PROTOCOL = '/gradmesh/audit/1.0.0'
const REQUEST_TIMEOUT_MS = 8000
const MAINTAIN_INTERVAL_MS = 10_000
const MAX_AUDIT_ENTRIES = 5000
const MAX_NAMED_HOSTS = 3

const auditReplySchema = z.object({ entries: z.array(auditEntrySchema).max(MAX_AUDIT_ENTRIES), skipped: z.number() })

export type AccessInit = Pick<AgentContext, 'mesh' | 'clock' | 'logger' | 'closed'> & { kv: KeyValue; stateDir: string }

/** Implements the named tokens and the log of administrative actions across the mesh. `AccessService` documents the methods. */
export class Access implements AccessService {
  readonly #init: AccessInit
  readonly #tokens: Tokens
  readonly #log: AuditLog

  /** Registers the protocols, so call it before the node accepts connections. */
  constructor(init: AccessInit) {
    const { mesh, clock, logger, closed } = init
    this.#init = init
    this.#tokens = new Tokens(init)
    this.#log = new AuditLog(init.stateDir)
    const ends = [
      mesh.handle(CONFIRM_PROTOCOL, async (request, { from, signal }) => {
        this.#checkMember(from)
        const key = new TextDecoder().decode(request)
        if (!this.#tokens.has(key)) await mesh.records.compare(from, { signal })
        return Uint8Array.of(Number(this.#tokens.has(key)))
      }),
      mesh.handle(AUDIT_PROTOCOL, async (request, { from }) => {
        this.#checkMember(from)
        return Buffer.from(JSON.stringify(await this.#log.latest(checkLimit(Number(new TextDecoder().decode(request))))))
      }),
      repeat(clock, MAINTAIN_INTERVAL_MS, () => {
        try {
          this.#tokens.maintain()
        } catch (error) {
          logger.warn(`cannot replicate the tokens: ${(error as Error).message}`)
        }
      })
    ]
    closed.addEventListener('abort', () => {
      for (const end of ends) end()
    })
  }

  async createToken(options: TokenOptions): Promise<TokenInfo & { token: string; warnings: string[] }> {
    const created = this.#tokens.create(options, (options.caller ?? localCaller()).name)
    const behind = await this.#unconfirmed(created.id, options.signal)
    return { ...created, warnings: this.#about(behind, hosts => `${hosts} will accept the token only after catching up with the mesh`) }
  }

  async tokens(): Promise<TokenInfo[]> {
    return this.#tokens.list()
  }

  async revokeToken(token: string, { signal }: CallOptions = {}): Promise<TokenInfo & { warnings: string[] }> {
    const revoked = this.#tokens.revoke(token)
    const behind = await this.#unconfirmed(revocationKey(revoked.id), signal)
    return { ...revoked, warnings: this.#about(behind, hosts => `${hosts} may accept the token until catching up with the mesh`) }
  }

  /** Returns a line for each valid token that was created on a node. @param revoke - revokes them too */
  leftBy(peer: string, revoke: boolean): string[] {
    const left = this.#tokens.list().filter(({ node, revoked }) => node === peer && revoked === undefined)
    return left.map(({ id, name, role }) => {
      if (revoke) this.#tokens.revoke(id)
      const outcome = revoke ? 'has been revoked' : `stays valid; to revoke it: mesh token revoke ${id}`
      return `the ${role} token of ${name}, which was created on that node, ${outcome}`
    })
  }

  async findToken(secret: string): Promise<TokenInfo | undefined> {
    return this.#tokens.find(secret)
  }

  async audit({ limit = 100, signal }: CallOptions & { limit?: number } = {}): Promise<{ entries: AuditEntry[]; warnings: string[] }> {
    const { mesh } = this.#init
    const request = Buffer.from(String(checkLimit(limit)))
    const missing = this.#down()
    const replies = await Promise.all(
      mesh.alive().map(async peer => {
        try {
          const reply = await mesh.request(peer, AUDIT_PROTOCOL, request, { deadline: REQUEST_TIMEOUT_MS, signal })
          return auditReplySchema.parse(JSON.parse(new TextDecoder().decode(reply)))
        } catch (error) {
          if (signal?.aborted) throw error
          this.#init.logger.debug(`cannot read the audit log of ${peer}: ${(error as Error).message}`)
          missing.push(peer)
          return { entries: [], skipped: 0 }
        }
      })
    )
    const skipped = replies.reduce((sum, reply) => sum + reply.skipped, 0)
    const warnings = [
      ...this.#about(missing, hosts => `the actions on ${hosts} are missing, because no answer came from there`),
      ...(skipped === 0 ? [] : [`${skipped} of the lines cannot be read and are left out`])
    ]
    const entries = replies.flatMap(reply => reply.entries).sort((a, b) => a.time - b.time)
    return { entries: entries.slice(-limit), warnings }
  }

  record({ user = localCaller().name, ...entry }: Omit<AuditEntry, 'time' | 'host' | 'user'> & { user?: string | undefined }): void {
    const { mesh, logger } = this.#init
    try {
      this.#log.add({ time: Date.now(), user, ...entry, host: mesh.hostName(mesh.peer) })
    } catch (error) {
      // The action has been carried out, so the node's own log must do.
      logger.error(`cannot add '${entry.action}' by ${user} to the audit log: ${(error as Error).message}`)
    }
  }

  describeInvite(token: string): string {
    return describeInvite(token, this.#init.mesh.host.authority.now())
  }

  /** Returns the members that may lack a record. */
  async #unconfirmed(key: string, signal: AbortSignal | undefined): Promise<string[]> {
    const { mesh } = this.#init
    const others = mesh.alive().filter(peer => peer !== mesh.peer)
    const options = { deadline: REQUEST_TIMEOUT_MS, signal }
    const replies = await Promise.allSettled(others.map(peer => mesh.request(peer, CONFIRM_PROTOCOL, Buffer.from(key), options)))
    const confirmed = replies.map(reply => reply.status === 'fulfilled' && reply.value[0] === 1)
    return [...others.filter((_, i) => !confirmed[i]), ...this.#down()]
  }

  #down(): string[] {
    const { mesh } = this.#init
    const dead = [...mesh.members().filter(({ state }) => state === 'dead'), ...mesh.absent()].map(({ peer }) => peer)
    return dead.filter(peer => mesh.host.authority.revoked(peer) === undefined)
  }

  /** Returns a warning about some nodes, if there are any. */
  #about(peers: string[], warning: (hosts: string) => string): string[] {
    if (peers.length === 0) return []
    const hosts = peers.slice(0, MAX_NAMED_HOSTS).map(peer => this.#init.mesh.hostName(peer))
    return [warning(hosts.join(', ') + (peers.length > hosts.length ? ` and ${peers.length - hosts.length} more nodes` : ''))]
  }

  #checkMember(peer: string): void {
    const { mesh } = this.#init
    const isKnown = mesh.members().some(member => member.peer === peer) || mesh.alive({ withClients: true }).includes(peer)
    if (!isKnown) throw new AdmissionError(`${peer} is no node of this mesh`)
  }
}

/** @throws InvalidParametersError */
function checkLimit(limit: number): number {
  if (Number.isInteger(limit) && limit >= 1 && limit <= MAX_AUDIT_ENTRIES) return limit
  throw new InvalidParametersError(`the limit must be a whole number from 1 to ${MAX_AUDIT_ENTRIES}, not ${limit}`)
}
