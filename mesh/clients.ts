/**
 * A client is a program that uses a mesh without being one of its nodes. It runs the membership protocol, so that it has a current view and
 * the nodes can fetch its files. Its role is part of its membership record, so no view can have the client without knowing that role.
 */
import { encode } from '@ipld/dag-cbor'
import { InvalidParametersError } from '../common/index.ts'
import type { Control } from './control/index.ts'
import type { Member } from './membership/index.ts'
import type { State } from './state/index.ts'

/** The first byte of a membership record's `version`. */
const ROLES = { node: 1, client: 2 }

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

/** A client of release 0.9.0 joins only if it gets an empty list of the nodes that do not know clients. */
export function serveClients(control: Control): void {
  control.handle('/gradmesh/client/1.0.0', () => encode([]))
}
