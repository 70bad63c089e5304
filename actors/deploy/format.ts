import { decode } from '@ipld/dag-cbor'
import { checkFormatVersion, VersionError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { Traits } from '../sandbox/index.ts'
import { isPlain } from '../values.ts'

/**
 * Format version of the policy, of deployment records, and of manifests and their envelopes. It is stored under the key `format`.
 *
 * In version 1 only manifests have this key, so a missing key means version 1. Version 2 adds per-device actors and ONNX files.
 */
export const DEPLOY_FORMAT = 2
/** Nodes that publish this feature read version 2, and a policy that grants jobs. */
export const DEPLOY_FEATURE = 'deploy:2'

/** Returns the oldest version that can describe these actors, so that nodes of earlier releases read whatever they can run. */
export function formatFor(actors: { traits: Traits }[]): number {
  return actors.some(({ traits }) => traits.placement === 'each-device' || traits.models !== undefined) ? 2 : 1
}

/** @throws VersionError if a live member lacks the feature for `what`, which came after `release` */
export function checkUpgraded(
  mesh: Pick<Mesh, 'alive' | 'capabilities' | 'hostName'>,
  what: string,
  feature = DEPLOY_FEATURE,
  release = '0.6.0'
): void {
  const outdated = mesh.alive().filter(peer => mesh.capabilities(peer)?.features?.includes(feature) === false)
  if (outdated.length === 0) return
  const hosts = outdated.slice(0, 10).map(peer => mesh.hostName(peer))
  throw new VersionError(`${what} needs a release after ${release} on every node; upgrade ${hosts.join(', ')}`)
}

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
