import { isAbsolute } from 'node:path'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { contains, MalformedError } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { defaultLimits, type Limits } from '../sandbox/index.ts'
import { formatError, withoutFormat } from './format.ts'

/** Kind and key of the record that says what deployed actors may do and use: one for the whole mesh, written by any member. */
const POLICY = 'actor-policy'
const KEY = 'mesh'
const TTL = 10 * 365 * 86_400_000
const MiB = 1024 * 1024
/** A process that has loaded its code has 50 to 80 MiB already. */
const MIN_MEMORY = 100

/** A file or folder, by its absolute path on every node, and the deployed actors that it is opened to. */
export interface PathGrant {
  name: string
  path: string
}

/** What the members of a mesh let deployed actors do. */
export interface Policy {
  /** Names of deployed actors whose processes may use the network. */
  network: string[]
  /** Those that may start other programs, which nothing confines. */
  childProcesses: string[]
  /** Those that may load addons, which nothing confines. */
  addons: string[]
  /** What actors may read besides their scratch folder. */
  read: PathGrant[]
  /** What they may read and write. */
  write: PathGrant[]
  /** MiB of resident memory a process. */
  memory: number
  /** Processors a process may use on average over a minute. */
  cpus: number
  /** Seconds that an actor may compute without yielding. */
  stall: number
}

const actorName = z.string().max(128)
const actorNames = z.array(actorName).max(256).default([])
// Node takes `*` for a wildcard.
const plainPath = z
  .string()
  .max(512)
  .refine(path => isAbsolute(path) && !/[*\p{Cc}]/u.test(path), 'give an absolute path without *')
const pathGrants = z
  .array(z.strictObject({ name: actorName, path: plainPath }))
  .max(32)
  .default([])

const policySchema = z.strictObject({
  network: actorNames,
  childProcesses: actorNames,
  addons: actorNames,
  read: pathGrants,
  write: pathGrants,
  memory: z.number().int().min(MIN_MEMORY).max(1048576),
  cpus: z.number().positive().max(1024),
  stall: z.number().positive().max(3600)
})

const standard: Policy = policySchema.parse({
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
  if (record === undefined) return standard
  const newer = formatError('the actor policy', record.payload)
  if (newer !== undefined) throw newer
  try {
    return policySchema.parse(withoutFormat('the actor policy', decode(record.payload)))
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

/** @throws ZodError if the change is invalid, MalformedError if the stored policy has a newer format */
export function writePolicy(records: Pick<Mesh['records'], 'get' | 'put'>, change: Partial<Policy>): Policy {
  const policy = policySchema.parse({ ...(storedPolicy(records) ?? standard), ...change })
  records.put(POLICY, KEY, encode(policy), { ttl: TTL, durable: true })
  return policy
}

/** What a process of the actors of those names may use: what each of them may, since they share it. Without names it is granted nothing. */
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
