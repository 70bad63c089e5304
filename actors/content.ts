import { createHash } from 'node:crypto'
import { CID } from 'multiformats/cid'
import * as raw from 'multiformats/codecs/raw'
import { create as createDigest } from 'multiformats/hashes/digest'

const SHA2_256 = 0x12

/** Returns the content id (CIDv1 with sha2-256) of some bytes. @param codec - their multicodec; raw bytes by default */
export function contentId(content: Uint8Array, codec?: number): string {
  return digestId(createHash('sha256').update(content).digest(), codec)
}

/** Returns the content id for a known SHA-256 digest. */
export function digestId(digest: Uint8Array, codec: number = raw.code): string {
  return CID.createV1(codec, createDigest(SHA2_256, digest)).toString()
}
