import { isAbsolute } from 'node:path'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { contains, MalformedError } from '../../common/index.ts'
import type { Mesh, MeshRecord } from '../../mesh/index.ts'
import { defaultLimits, type Limits } from '../sandbox/index.ts'
import { type ActorVariable, environmentSchema } from './environment.ts'
import { formatError, withoutFormat } from './format.ts'

/** The kind and key of the policy record. There is one for the whole mesh, and any member may write it. */
const POLICY = 'actor-policy'
const KEY = 'mesh'
/**
 * The kind of the records from which the policy is restored after a revocation. Under its peer id, each node keeps the policy that it set
 * last. `adopted/PEER` has the sequence number under which the policy of a revoked node was rewritten.
 */
const HISTORY = 'actor-policy-history'
const LASTING = { ttl: 10 * 365 * 86_400_000, durable: true }
/** Version 2 adds environment variables, and version 3 the grant of jobs. */
const POLICY_FORMAT = 3
const MiB = 1024 * 1024
/** A process already uses 50 to 80 MiB once it has loaded its code. */
const MIN_MEMORY_MIB = 100

/** Grants the deployed actors of one name access to a file or folder. The path is absolute and applies on every node. */
export interface PathGrant {
  name: string
  path: string
}

/** The permissions and resource limits of deployed actors. */
export interface Policy {
  /** Names of deployed actors whose processes may use the network. */
  network: string[]
  /** Names of those that may start child processes, which are not confined. */
  childProcesses: string[]
  /** Names of those that may load native addons, which are not confined. */
  addons: string[]
  /** Names of those that may submit, watch and stop jobs, if there are any. */
  jobs?: string[]
  /** Paths that actors may read in addition to their scratch folder. */
  read: PathGrant[]
  /** Paths that actors may read and write. */
  write: PathGrant[]
  /** Resident memory per process, in MiB. */
  memory: number
  /** CPUs that a process may use, averaged over a minute. */
  cpus: number
  /** Seconds that an actor may compute without yielding. */
  stall: number
  /** The environment variables, if there are any. A change adds to them, and does not replace them. */
  env?: ActorVariable[]
}

const actorName = z.string().max(128)
const actorNames = z.array(actorName).max(256).default([])
// Node's permission model treats `*` as a wildcard.
const plainPath = z
  .string()
  .max(512)
  .refine(path => isAbsolute(path) && !/[*\p{Cc}]/u.test(path), 'expected an absolute path without *')
const pathGrants = z
  .array(z.strictObject({ name: actorName, path: plainPath }))
  .max(32)
  .default([])

const policySchema = z.strictObject({
  network: actorNames,
  childProcesses: actorNames,
  addons: actorNames,
  jobs: z.array(actorName).max(256).optional(),
  read: pathGrants,
  write: pathGrants,
  memory: z.number().int().min(MIN_MEMORY_MIB).max(1048576),
  cpus: z.number().positive().max(1024),
  stall: z.number().positive().max(3600),
  env: environmentSchema.optional()
})

const defaultPolicy: Policy = policySchema.parse({
  memory: defaultLimits.memory / MiB,
  cpus: defaultLimits.cpus,
  stall: defaultLimits.stall / 1000
})

/** @throws MalformedError if the policy was written by a newer release or is damaged. Guessing could lift a limit that it sets. */
export function readPolicy(records: Pick<Mesh['records'], 'get'>): Policy {
  const policy = storedPolicy(records)
  if (policy !== undefined) return policy
  throw new MalformedError('the actor policy is damaged; set any value, such as mesh policy --memory 256, to start again from the defaults')
}

/** Returns undefined if the record is damaged. @throws MalformedError if its format is newer */
function storedPolicy(records: Pick<Mesh['records'], 'get'>): Policy | undefined {
  const record = records.get(POLICY, KEY)
  return record === undefined ? defaultPolicy : decodePolicy(record.payload)
}

function decodePolicy(payload: Uint8Array): Policy | undefined {
  const newer = formatError('the actor policy', payload, POLICY_FORMAT)
  if (newer !== undefined) throw newer
  try {
    return policySchema.parse(withoutFormat('the actor policy', decode(payload), POLICY_FORMAT))
  } catch {
    return undefined
  }
}

/** The sequence number of the policy's record on this node, which rises with every change; 0 if there is no record. */
export function policySequence(records: Pick<Mesh['records'], 'get'>): number {
  return records.get(POLICY, KEY)?.sequence ?? 0
}

/** Calls back when the policy changes. Returns a function that unsubscribes. */
export function onPolicy(records: Pick<Mesh['records'], 'on'>, callback: () => void): () => void {
  return records.on(POLICY, callback)
}

/** Replaces settings, also `env` as a whole. @throws ZodError if the change is invalid, MalformedError if the stored policy has a newer format */
export function writePolicy(records: Pick<Mesh['records'], 'get' | 'put'>, change: Partial<Policy>): Policy {
  const { env = [], jobs = [], ...settings } = policySchema.parse({ ...(storedPolicy(records) ?? defaultPolicy), ...change })
  const policy = { ...settings, ...(env.length > 0 && { env }), ...(jobs.length > 0 && { jobs }) }
  const { author, payload } = records.put(POLICY, KEY, encode({ ...policy, format: POLICY_FORMAT }), LASTING)
  records.put(HISTORY, author, payload, LASTING)
  return policy
}

/** Adds the current policy to the history if the node `self` has set it. Releases up to 0.2.0 kept no history. */
export function rememberOwnPolicy(records: Pick<Mesh['records'], 'get' | 'put' | 'list'>, self: string): void {
  const record = records.get(POLICY, KEY)
  if (record?.author !== self || records.list(HISTORY).some(entry => isAdoption(entry, record))) return
  const known = records.get(HISTORY, self)
  if (known === undefined || Buffer.compare(known.payload, record.payload) !== 0) records.put(HISTORY, self, record.payload, LASTING)
}

/** Rewrites the policy if `author` wrote it last, so that it outlives that node's revocation. */
export function adoptPolicy(records: Pick<Mesh['records'], 'get' | 'put'>, author: string): void {
  const record = records.get(POLICY, KEY)
  if (record?.author !== author) return
  const { sequence } = records.put(POLICY, KEY, record.payload, LASTING)
  records.put(HISTORY, `adopted/${author}`, encode(sequence), LASTING)
}

/** If the current policy is the one that the revoked node `peer` set, returns the last one that a member set, or else the defaults. */
export function policyBefore(records: Pick<Mesh['records'], 'get' | 'list'>, peer: string): Policy | undefined {
  const [record, adoption] = [records.get(POLICY, KEY), records.get(HISTORY, `adopted/${peer}`)]
  if (record === undefined || adoption === undefined || !isAdoption(adoption, record)) return undefined
  // The entries of revoked nodes have been dropped with their other records.
  const [last] = records
    .list(HISTORY)
    .filter(({ key, author }) => key === author)
    .sort((a, b) => b.sequence - a.sequence)
  return (last && decodePolicy(last.payload)) ?? defaultPolicy
}

function isAdoption(entry: MeshRecord, policy: MeshRecord): boolean {
  return Buffer.compare(entry.payload, encode(policy.sequence)) === 0
}

/** Returns the limits of the process that these actors share. It gets only the grants that all of them have; none if `names` is empty. */
export function policyOf(records: Pick<Mesh['records'], 'get'>, names: string[]): Limits {
  const { network, childProcesses, addons, read, write, memory, cpus, stall } = readPolicy(records)
  const toAll = (granted: string[]) => names.length > 0 && names.every(name => granted.includes(name))
  const openToAll = (grants: PathGrant[]) => {
    const own = new Set(grants.filter(({ name }) => names.includes(name)).map(({ path }) => path))
    return [...own].filter(path => toAll(grants.filter(grant => contains(grant.path, path)).map(({ name }) => name)))
  }
  const writable = openToAll(write)
  return {
    memory: memory * MiB,
    cpus,
    stall: stall * 1000,
    network: toAll(network),
    childProcesses: toAll(childProcesses),
    addons: toAll(addons),
    read: openToAll([...read, ...write]).filter(path => !writable.includes(path)),
    write: writable
  }
}
