import { decode } from '@ipld/dag-cbor'
import { checkFormatVersion } from '../../common/index.ts'
import { isPlain } from '../values.ts'

/**
 * Format version of the policy, of deployment records, and of manifests and their envelopes. It is stored under the key `format`.
 *
 * In version 1 only manifests have this key, so a missing key means version 1. Version 2 adds per-device actors and ONNX files.
 */
export const DEPLOY_FORMAT = 2

/** Checks the format version of a decoded value, and returns the value without it. @throws MalformedError if the version is newer */
export function withoutFormat(what: string, value: unknown, newest = DEPLOY_FORMAT): unknown {
  if (!isPlain(value)) return value
  const { format, ...rest } = value
  checkFormatVersion(what, format, newest)
  return rest
}

/** Returns the error of {@link withoutFormat} for an encoded record, if there is one. */
export function formatError(what: string, payload: Uint8Array, newest = DEPLOY_FORMAT): Error | undefined {
  let value: unknown
  try {
    value = decode(payload)
  } catch {
    // Bytes that cannot be decoded have no version. The record's reader reports them as damaged.
    return undefined
  }
  try {
    withoutFormat(what, value, newest)
    return undefined
  } catch (error) {
    return error as Error
  }
}
