/**
 * Keeps a job away from nodes that cannot run it, and explains that to the user.
 *
 * A feature is a string that names a kind of job (`kind:NAME`), a permission of the node's operator, or rules that all nodes of a job must
 * share. Each node publishes the features that it supports, and each job record lists those that it needs.
 */
import { InvalidParametersError, MalformedError } from '../common/index.ts'
import type { Mesh } from '../mesh/index.ts'
import { RETIRED_FEATURES } from './earlier-releases.ts'
import { hasFeature, isPackagesFeature } from './features.ts'
import type { JobKind } from './kind.ts'
import { type AnyJobRecord, anyJobRecord, DEFAULT_KIND, RULES_FEATURE, requirementsOf, TRUSTED_NETWORK_FEATURE } from './records.ts'
import { version } from './version.ts'

/** A message names at most this many hosts. */
const MAX_NAMED_HOSTS = 3

/** The features that a node's operator has to allow, each with the flag of `mesh join` that does so. */
const OPT_IN_FLAGS: Record<string, string | undefined> = {
  'engine:pytorch': '--python',
  python: '--python',
  plugins: '--allow-plugins',
  requirements: '--allow-requirements',
  [TRUSTED_NETWORK_FEATURE]: '--trusted-network INTERFACE'
}

/** Returns the flags that a node needs for the features that it is missing, or undefined if flags are not enough. */
function flagsFor(given: readonly string[]): string | undefined {
  const missing = [
    ...new Set(given.map(feature => (isPackagesFeature(feature) ? 'requirements' : feature.replace(/^requirements:.*/, 'requirements'))))
  ]
  if (!missing.every(feature => OPT_IN_FLAGS[feature])) return undefined
  const flags = missing.map(feature => OPT_IN_FLAGS[feature]).join(' and ')
  return missing.join() === 'requirements' ? `${flags} (or run mesh allow requirements on it)` : flags
}

/** Returns the features that every job of a kind needs. */
export function kindFeatures({ name }: JobKind): string[] {
  return name === DEFAULT_KIND ? [RULES_FEATURE] : [RULES_FEATURE, `kind:${name}`]
}

/** Returns the features that a node with these kinds of jobs publishes. */
export function featuresOf(kinds: readonly JobKind[]): string[] {
  return [...new Set([...kinds.flatMap(kind => [...kindFeatures(kind), ...(kind.features ?? [])]), ...RETIRED_FEATURES])]
}

/** @throws InvalidParametersError if no kind has this name */
export function kindNamed(kinds: readonly JobKind[], name: unknown = DEFAULT_KIND): JobKind {
  const kind = kinds.find(kind => kind.name === name)
  if (kind !== undefined) return kind
  throw new InvalidParametersError(`this node has no job kind ${JSON.stringify(name)}; use one of: ${kinds.map(k => k.name).join(', ')}`)
}

/** Returns the release that a node runs, or undefined until it has published its capabilities. */
export function releaseOf(mesh: Pick<Mesh, 'capabilities'>, peer: string): string | undefined {
  return mesh.capabilities(peer)?.release
}

/** Whether a node supports all of these features. Only such a node may run, coordinate or vote for a job that needs them. */
export function supports(mesh: Pick<Mesh, 'capabilities'>, peer: string, features: readonly string[] = []): boolean {
  return features.every(feature => hasFeature(peer, mesh.capabilities(peer)?.features, feature))
}

/** Returns the features that a job needs according to the mesh's record of it, even if this node cannot run the job. */
export function requiredBy(mesh: Pick<Mesh, 'records'>, job: string): string[] {
  const record = mesh.records.get('job', job)
  try {
    return record === undefined ? [] : requirementsOf(record.payload)
  } catch {
    // The job directory has already logged that the record is malformed.
    return []
  }
}

/** Returns the live nodes that support all of these features. */
export function nodesSupporting(
  mesh: Pick<Mesh, 'capabilities' | 'alive'>,
  features: readonly string[] | undefined,
  options?: { withClients: boolean }
): string[] {
  return mesh.alive(options).filter(peer => supports(mesh, peer, features))
}

/** Returns a sentence that names the live nodes that cannot run a job with these features, or undefined if all can. */
export function describeOutdated(mesh: Pick<Mesh, 'capabilities' | 'alive' | 'hostName'>, features: readonly string[]): string | undefined {
  const outdated = mesh.alive().filter(peer => releaseOf(mesh, peer) !== undefined && !supports(mesh, peer, features))
  if (outdated.length === 0) return undefined
  const missing = features.filter(feature => outdated.some(peer => !supports(mesh, peer, [feature])))
  const hosts = outdated.slice(0, MAX_NAMED_HOSTS).map(peer => `${mesh.hostName(peer)} with release ${releaseOf(mesh, peer)}`)
  const others = outdated.length > hosts.length ? ` and ${outdated.length - hosts.length} more nodes` : ''
  return `${hosts.join(', ')}${others} cannot run this job, which needs ${describeMissing(missing)}`
}

function describeMissing(features: readonly string[]): string {
  const flags = flagsFor(features)
  if (flags !== undefined) return `a node that was started with ${flags}`
  return features.includes(RULES_FEATURE) ? 'the release of the node that has submitted it' : features.join(', ')
}

/** Whether a node with these kinds of jobs has the features that an encoded job record needs. @throws MalformedError */
export function canRead(payload: Uint8Array, kinds: readonly JobKind[], self = ''): boolean {
  const supported = featuresOf(kinds)
  return requirementsOf(payload).every(feature => hasFeature(self, supported, feature))
}

/**
 * Decodes a job record that this node has received.
 *
 * @param self - this node's peer id
 * @throws MalformedError if the record is invalid or needs a newer release
 */
export function readJobRecord(key: string, payload: Uint8Array, kinds: readonly JobKind[], self = ''): AnyJobRecord {
  const supported = featuresOf(kinds)
  const missing = requirementsOf(payload).filter(feature => !hasFeature(self, supported, feature))
  if (missing.length === 0) return kindNamed(kinds, anyJobRecord.decode(payload).kind).records.decode(payload)
  const flags = flagsFor(missing)
  if (flags) throw new MalformedError(`job ${key} needs a node that was started with ${flags}, so this node does not take part in it`)
  throw new MalformedError(
    `job ${key} needs ${missing.join(', ')}, which this node's release (${version}) does not support; use a node with a newer release, or upgrade this one`
  )
}
