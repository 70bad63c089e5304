/**
 * The short form of an invite, `gm2…`. It leaves out the signed grant and its certificate chain, which members read from the invite's
 * record. It keeps the mesh's name, with which the joining node authenticates them, and the whole secret.
 */
import { encode } from '@ipld/dag-cbor'
import { multiaddr } from '@multiformats/multiaddr'
import { base32 } from 'multiformats/bases/base32'
import { z } from 'zod'
import { peerFromKey, publicKeyOf } from '../identity/index.ts'
import { decodeArray } from './certificate.ts'

export interface ShortInvite {
  mesh: string
  secret: Uint8Array
  /** Milliseconds since 1970. Members go by the signed copies of this and of `once`. */
  expiry: number
  once: boolean
  /** The multiaddrs of some members, including their peer ids. */
  addresses: string[]
}

export const SHORT_PREFIX = 'gm2'
/** The number of members beside the issuer whose addresses are kept. Each costs 60 characters. */
const OTHER_MEMBERS = 2
const PEER_SUFFIX = /\/p2p\/(\w+)$/

const bytes = z.instanceof(Uint8Array)
const bytesOfLength = (length: number) => bytes.refine(value => value.byteLength === length)
const member = z.tuple([bytesOfLength(32).nullable(), z.array(bytes).max(16)])
const schema = z.tuple([bytesOfLength(20), bytesOfLength(32), z.int(), z.boolean(), z.array(member).max(16)])

export function encodeShortInvite({ mesh, secret, expiry, once, addresses }: ShortInvite, issuer: string): string {
  const byPeer = Map.groupBy(addresses, address => PEER_SUFFIX.exec(address)?.[1])
  const others = [...byPeer.keys()].filter(peer => peer !== issuer)
  for (const peer of others.slice(OTHER_MEMBERS)) byPeer.delete(peer)
  const members = [...byPeer].map(([peer, own]) => [
    peer === undefined ? null : publicKeyOf(peer),
    own.map(address => multiaddr(address.replace(PEER_SUFFIX, '')).bytes)
  ])
  return SHORT_PREFIX + Buffer.from(encode([base32.baseDecode(mesh), secret, expiry, once, members])).toString('base64url')
}

/** Decodes the bytes after the prefix. @throws Error if they are malformed */
export function decodeShortInvite(body: Uint8Array): ShortInvite {
  const [mesh, secret, expiry, once, members] = schema.parse(decodeArray(body))
  const addresses = members.flatMap(([key, own]) => {
    const suffix = key === null ? '' : `/p2p/${peerFromKey(key)}`
    return own.map(address => `${multiaddr(address)}${suffix}`)
  })
  return { mesh: base32.baseEncode(mesh), secret, expiry, once, addresses }
}
