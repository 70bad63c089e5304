// Keeps a job away from nodes whose release cannot run it, and explains that to the user. See job/features.ts for what a feature is.
import { InvalidParametersError, MalformedError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { supportedFeatures } from '../training/job/features.ts'
import { type JobRecord, jobRecord } from '../training/job/records.ts'
import { requirementsOf } from './records.ts'
import { version } from './version.ts'

/** A message names at most this many hosts. */
const MAX_NAMED_HOSTS = 3

/** Returns the release that a node runs, or undefined until it has published its capabilities. */
export function releaseOf(mesh: Pick<Mesh, 'capabilities'>, peer: string): string | undefined {
  const capabilities = mesh.capabilities(peer)
  return capabilities && (capabilities.release ?? '0.1.0')
}

/** Whether a node supports all of these features. Only such a node may train, coordinate or vote for a job that needs them. */
export function supports(mesh: Pick<Mesh, 'capabilities'>, peer: string, features: readonly string[] = []): boolean {
  return features.every(feature => mesh.capabilities(peer)?.features?.includes(feature) === true)
}

/** Returns the live nodes that support all of these features. */
export function nodesSupporting(mesh: Pick<Mesh, 'capabilities' | 'alive'>, features: readonly string[] | undefined): string[] {
  return mesh.alive().filter(peer => supports(mesh, peer, features))
}

/** Returns a sentence that names the live nodes that cannot run a job with these features, or undefined if all can. */
export function describeOutdated(mesh: Pick<Mesh, 'capabilities' | 'alive' | 'hostName'>, features: readonly string[]): string | undefined {
  const outdated = mesh.alive().filter(peer => releaseOf(mesh, peer) !== undefined && !supports(mesh, peer, features))
  if (outdated.length === 0) return undefined
  const missing = features.filter(feature => outdated.some(peer => !supports(mesh, peer, [feature])))
  const hosts = outdated.slice(0, MAX_NAMED_HOSTS).map(peer => `${mesh.hostName(peer)} with release ${releaseOf(mesh, peer)}`)
  const others = outdated.length > hosts.length ? ` and ${outdated.length - hosts.length} more nodes` : ''
  return `${hosts.join(', ')}${others} cannot run this job, which needs ${missing.join(', ')}`
}

/**
 * Refuses a job that would have enough devices if all nodes were up to date.
 *
 * @throws InvalidParametersError that names the nodes to upgrade
 */
export function checkEnoughUpToDate(outdated: string, needed: number, available: number): void {
  if (available >= needed) return
  throw new InvalidParametersError(
    `${outdated}. That leaves ${available} of the ${needed} devices that it needs; upgrade those nodes to ${version}, ask for fewer trainers, or pass --wait`
  )
}

/**
 * Decodes a job record that this node has received.
 *
 * @throws MalformedError if the record is invalid or needs a newer release
 */
export function readJobRecord(key: string, payload: Uint8Array): JobRecord {
  const supported = supportedFeatures()
  const missing = requirementsOf(payload).filter(feature => !supported.includes(feature))
  if (missing.length === 0) return jobRecord.decode(payload)
  throw new MalformedError(
    `job ${key} needs ${missing.join(', ')}, which this node's release (${version}) does not support; use a node with a newer release, or upgrade this one`
  )
}
