// Tokens that permit only calls to certain actors. A token carries its own limits and is signed with the server's token, so every server
// with the same GRADMESH_HTTP_TOKEN accepts it and none has to store it.
import { createHmac } from 'node:crypto'
import { type Address, address, formatAddress, parseAddress } from '../actors/client.ts'
import { AdmissionError, InvalidParametersError } from '../common/index.ts'
import { TOKEN_PREFIX } from '../node/service-types.ts'
import { isSecret } from './http.ts'
import { checkToken } from './listen.ts'
import { type ActorGrant, MAX_CALL_BYTES } from './protocol.ts'

/** The prefix is also the version of the format. */
const PREFIX = 'actors1.'
/** A token that is limited to methods has a version of its own, so that a server which would ignore the limit refuses it. */
const LIMITED_PREFIX = 'actors2.'
/** The token must fit into the request's headers. */
const MAX_TOKEN_LENGTH = 8000

export interface ActorTokenOptions {
  /** What the token may call. `NAME` stands for every actor of that name, and `NAME/KEY` for one. */
  actors: string[]
  /** With `methods` or `events`, the token permits only the methods and the events that they name. @default all of both */
  methods?: string[]
  events?: string[]
  /** The token's lifetime in milliseconds. @default 30 days */
  ttl?: number
  /** The requests per second that each server accepts with this token. @default 100 */
  rate?: number
  /** The largest request body in bytes, at most 8 MiB. @default 1 MiB */
  maxBody?: number
}

/**
 * Creates a token that permits only calls to the given actors, and subscriptions to their events.
 *
 * @param serverToken - the token of the servers that should accept it, usually GRADMESH_HTTP_TOKEN
 * @throws InvalidParametersError
 */
export function createActorToken(serverToken: string, options: ActorTokenOptions): string {
  const { actors, ttl = 30 * 86_400_000, rate = 100, maxBody = 1024 * 1024 } = options
  checkToken("the server's token", serverToken)
  if (serverToken.startsWith(TOKEN_PREFIX))
    throw new InvalidParametersError("a named token cannot sign another; use the server's own token")
  if (prefixOf(serverToken) !== undefined)
    throw new InvalidParametersError("a token for actors cannot sign another; use the server's own token")
  if (actors.length === 0) throw new InvalidParametersError('a token needs at least one actor; give NAME or NAME/KEY')
  for (const actor of actors) actor.includes('/') ? parseAddress(actor) : address(actor, 'any')
  for (const [name, value] of Object.entries({ ttl, rate, maxBody })) {
    if (!(Number.isFinite(value) && value > 0)) throw new InvalidParametersError(`the token's ${name} must be positive, not ${value}`)
  }
  if (maxBody > MAX_CALL_BYTES) throw new InvalidParametersError(`the token's maxBody may be ${MAX_CALL_BYTES} bytes, not ${maxBody}`)
  const limits = limitsOf(options)
  const prefix = limits === undefined ? PREFIX : LIMITED_PREFIX
  const content = Buffer.from(JSON.stringify({ actors, ...limits, expires: Date.now() + ttl, rate, maxBody })).toString('base64url')
  if (content.length > MAX_TOKEN_LENGTH)
    throw new InvalidParametersError(`${actors.length} actors do not fit into one token; create several`)
  return `${prefix}${content}.${sign(serverToken, prefix, content)}`
}

/** @throws InvalidParametersError */
function limitsOf({ methods, events }: ActorTokenOptions): Pick<ActorGrant, 'methods' | 'events'> | undefined {
  if (methods === undefined && events === undefined) return undefined
  const limits = { methods: methods ?? [], events: events ?? [] }
  const names = [...limits.methods, ...limits.events]
  if (names.length === 0) throw new InvalidParametersError('the token would permit nothing; name at least one method or event')
  const invalid = names.find(name => !/^[^\s,$][^\s,]*$/.test(name))
  if (invalid !== undefined) throw new InvalidParametersError(`'${invalid.slice(0, 80)}' is not the name of one method or event`)
  return limits
}

function prefixOf(token: string): string | undefined {
  return [PREFIX, LIMITED_PREFIX].find(prefix => token.startsWith(prefix))
}

/** Returns what the token in an Authorization header permits, or undefined if `serverToken` did not sign it. */
export function grantOf(serverToken: string, authorization = ''): ActorGrant | undefined {
  const token = authorization.startsWith('Bearer ') ? authorization.slice('Bearer '.length) : ''
  const prefix = prefixOf(token)
  if (prefix === undefined) return undefined
  const [content = '', signature] = token.slice(prefix.length).split('.')
  const id = sign(serverToken, prefix, content)
  return isSecret(signature, id) ? { ...JSON.parse(Buffer.from(content, 'base64url').toString()), id } : undefined
}

/** Returns the error for an actor, a method or an event that the token does not permit, or undefined if it permits them. */
export function refusalOf(
  grant: ActorGrant,
  target: Address,
  { method, event }: { method?: string; event?: string }
): AdmissionError | undefined {
  const name = formatAddress(target)
  if (!grant.actors.includes(target.actor) && !grant.actors.includes(name))
    return new AdmissionError(`the token does not permit calls to ${name}; create one with mesh token --actor ${target.actor}`)
  const [what, wanted = '', permitted] = event === undefined ? ['method', method, grant.methods] : ['event', event, grant.events]
  if (permitted === undefined || permitted.includes(wanted)) return undefined
  return new AdmissionError(`the token does not permit the ${what} '${wanted.slice(0, 80)}'; create one that names it with --${what}`)
}

function sign(serverToken: string, prefix: string, content: string): string {
  return createHmac('sha256', serverToken).update(prefix).update(content).digest('base64url')
}
