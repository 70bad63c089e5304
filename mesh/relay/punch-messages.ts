import { encode } from '@ipld/dag-cbor'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { z } from 'zod'
import { decodeChecked } from '../decode-checked.ts'

/** The protocol with which the two ends of a relayed connection arrange a direct one. See `hole-puncher.ts`. */
export const PUNCH_PROTOCOL = '/gradmesh/punch/1.0.0'
export const MAX_PUNCH_MESSAGE_BYTES = 256

const INVALID = `a message of ${PUNCH_PROTOCOL} is invalid`
const answerSchema = z.object({ accepted: z.boolean() })
const addressSchema = z.object({ ip: z.union([z.ipv4(), z.ipv6()]), port: z.int().min(1).max(65_535) })

/** Encodes whether the listener takes part in a punch. */
export function encodeAnswer(accepted: boolean): Uint8Array {
  return encode({ accepted })
}

/** @throws MalformedError */
export function decodeAnswer(bytes: Uint8Array): boolean {
  return decodeChecked(answerSchema, bytes, INVALID).accepted
}

/** Encodes the IP address and the port of a TCP multiaddr. */
export function encodeAddress(address: Multiaddr): Uint8Array {
  const [network, transport] = address.getComponents()
  return encode({ ip: network?.value ?? '', port: Number(transport?.value ?? 0) })
}

/**
 * Returns the address that `peer` has sent, with its id appended. A peer can thus name neither a host to look up nor another peer.
 *
 * @throws MalformedError
 */
export function decodeAddress(bytes: Uint8Array, peer: string): Multiaddr {
  const { ip, port } = decodeChecked(addressSchema, bytes, INVALID)
  return multiaddr(`/${ip.includes(':') ? 'ip6' : 'ip4'}/${ip}/tcp/${port}/p2p/${peer}`)
}
