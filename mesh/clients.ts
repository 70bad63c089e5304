/**
 * A client is a program that uses a mesh without being one of its nodes. It runs the membership protocol, so that it has a current view and
 * the nodes can fetch its files. Its role is part of its membership record, so no view can have the client without knowing that role.
 */
import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { InvalidParametersError, NotFoundError, UnreachableError, VersionError } from '../common/index.ts'
import type { Control } from './control/index.ts'
import { decodeChecked } from './decode-checked.ts'
import type { Member, Membership } from './membership/index.ts'
import type { State } from './state/index.ts'

/** Returns the names of the live nodes that would take a client for a node. */
const CLIENT_PROTOCOL = '/gradmesh/client/1.0.0'
/** The first byte of a membership record's `version`. Releases without clients leave that field empty. */
const ROLES = { node: 1, client: 2 }
const MAX_NAMED_NODES = 5

export function roleBytes(isClient: boolean): Uint8Array {
  return Uint8Array.of(isClient ? ROLES.client : ROLES.node)
}

export function isClientMember(member: Pick<Member, 'version'> | undefined): boolean {
  return member?.version[0] === ROLES.client
}

/** Ties a state folder to one role, because a node that returned as a client would withhold its votes. @throws InvalidParametersError */
export function claimRole(state: State, isClient: boolean): void {
  const roles = state.kv('role')
  const wasClient = roles.get('client') !== undefined
  if (isClient === wasClient) return
  if (wasClient || state.kv('membership').get('mesh') !== undefined)
    throw new InvalidParametersError(`the state folder ${state.directory} belongs to a ${wasClient ? 'client' : 'node'}; use another one`)
  roles.put('client', Uint8Array.of(1))
}

/** Answers {@link checkTakesClients}. */
export function serveClients(control: Control, membership: Membership, hostName: (peer: string) => string): void {
  control.handle(CLIENT_PROTOCOL, () => {
    const outdated = membership.alive().filter(peer => membership.member(peer)?.version.length === 0)
    return encode(outdated.slice(0, MAX_NAMED_NODES).map(hostName))
  })
}

/**
 * Asks a member whether every node knows clients. Call it before the client sends its first membership message.
 *
 * @throws VersionError if one does not, UnreachableError if there is no `contact`
 */
export async function checkTakesClients(control: Control, contact: string | undefined, signal?: AbortSignal): Promise<void> {
  if (contact === undefined)
    throw new UnreachableError('no node of the mesh answers this client; start one with mesh join, or pass a new invite (mesh invite)')
  const outdated = await control.request(contact, CLIENT_PROTOCOL, new Uint8Array(0), { signal }).then(
    reply => decodeChecked(z.array(z.string()), reply, `${contact} sent a malformed list of nodes`),
    error => (error instanceof NotFoundError ? [contact] : Promise.reject(error))
  )
  if (outdated.length > 0)
    throw new VersionError(`a client cannot join while ${outdated.join(', ')} would make it a voter; upgrade gradmesh on every node`)
}
