import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import type { MeshRecord } from '../../mesh/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { type Traits, traitsSchema } from '../sandbox/index.ts'
import { DEPLOY_FORMAT, formatError, withoutFormat } from './format.ts'

/** The kind of the records that map a name to its versions. */
const DEPLOYMENT = 'deployment'
/** The length of a name's version history. */
const MAX_VERSIONS = 16
const RECORD_TTL_MS = 180 * 86_400_000

/** One version that was deployed under a name. */
export interface DeployedVersion {
  version: string
  /** Milliseconds since 1970, by the clock of the node that deployed it. */
  at: number
  /** Peer id of that node. */
  by: string
  /** The name that its code passes to `actor()`. */
  defined: string
  traits: Traits
}

/** The versions deployed under one name. Every member holds this record, and any member may write it. */
export interface Deployment {
  name: string
  /** In the order in which they were deployed. */
  versions: DeployedVersion[]
  /** The version that new activations run. Undefined after an undeploy. */
  current: DeployedVersion | undefined
  /** The current version, or after an undeploy the one that was current last. */
  last: DeployedVersion
  /** Whether activations of other versions end as soon as they are between two turns. */
  now: boolean
  /** The record's sequence number, which rises with every write. */
  sequence: number
}

const text = z.string().max(128)
const recordSchema = z.strictObject({
  versions: z.array(z.strictObject({ version: text, at: z.number(), by: text, defined: text, traits: traitsSchema })).max(MAX_VERSIONS),
  current: text,
  /** True after an undeploy. `current` then holds the version that was current last. */
  ended: z.boolean(),
  now: z.boolean()
})

/** Reads and writes the deployment records, which are the only registry of deployed names. */
export class Names {
  readonly #mesh: Pick<RuntimeMesh, 'peer' | 'records'>
  readonly #parsed = new WeakMap<MeshRecord, Deployment | undefined>()

  constructor(mesh: Pick<RuntimeMesh, 'peer' | 'records'>) {
    this.#mesh = mesh
  }

  get(name: string): Deployment | undefined {
    const record = this.#mesh.records.get(DEPLOYMENT, name)
    return record === undefined ? undefined : this.#parse(record)
  }

  /** Returns the reason if the name has a record in a format that this release cannot read. */
  unreadable(name: string): Error | undefined {
    const record = this.#mesh.records.get(DEPLOYMENT, name)
    return record && formatError(`the deployment record of ${name}`, record.payload)
  }

  /** Throws if a write to the name would replace a record that this release cannot read. */
  checkReadable(name: string): void {
    const error = this.unreadable(name)
    if (error !== undefined) throw error
  }

  list(): Deployment[] {
    const all = this.#mesh.records.list(DEPLOYMENT).flatMap(record => this.#parse(record) ?? [])
    return all.sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  /** Calls back when a deployment changes. Returns a function that unsubscribes. */
  on(callback: (deployment: Deployment) => void): () => void {
    return this.#mesh.records.on(DEPLOYMENT, record => {
      const deployment = this.#parse(record)
      if (deployment !== undefined) callback(deployment)
    })
  }

  /** Adds `version` to the name's history and makes it current. */
  deploy(name: string, version: Omit<DeployedVersion, 'at' | 'by'>, now: boolean): Deployment {
    this.checkReadable(name)
    const known = this.get(name)?.versions.filter(v => v.version !== version.version) ?? []
    const added = { ...version, at: Date.now(), by: this.#mesh.peer }
    return this.#put(name, [...known.slice(-(MAX_VERSIONS - 1)), added], { current: added.version, now })
  }

  /**
   * Makes `to` the current version. The default is the version before the current one, or after an undeploy the one that was current last.
   *
   * @throws NotFoundError if the name was never deployed, InvalidParametersError if there is no such version
   */
  rollBack(name: string, to: string | undefined, now: boolean): Deployment {
    const { versions, current, last } = this.#required(name)
    const place = versions.indexOf(last) - (current === undefined ? 0 : 1)
    const chosen = to === undefined ? versions[place] : versions.find(v => matches(v, to))
    if (chosen === undefined) {
      const known = versions.map(v => v.version.slice(-12)).join(', ')
      throw new InvalidParametersError(`${name} has no version ${to ?? 'before the current one'}; its versions are, oldest first: ${known}`)
    }
    return this.#put(name, versions, { current: chosen.version, now })
  }

  /** Marks the name as undeployed and keeps its history. @throws NotFoundError */
  undeploy(name: string): Deployment {
    const { versions, current } = this.#required(name)
    if (current === undefined) throw new NotFoundError(`nothing is deployed under the name ${name}`)
    return this.#put(name, versions, { current: current.version, now: true, ended: true })
  }

  /** Returns each deployment with the payload of its record. @throws MalformedError if a newer release has written one of them */
  encoded(): [Deployment, Uint8Array][] {
    for (const { key } of this.#mesh.records.list(DEPLOYMENT)) this.checkReadable(key)
    return this.list().map(deployment => [deployment, this.#mesh.records.get(DEPLOYMENT, deployment.name)!.payload])
  }

  /** Decodes a payload that {@link encoded} has returned in any mesh. @throws MalformedError */
  decode(name: string, payload: Uint8Array): Deployment {
    const deployment = parse({ key: name, payload, sequence: 0 })
    if (deployment !== undefined) return deployment
    throw formatError(`the deployment record of ${name}`, payload) ?? new MalformedError(`the deployment record of ${name} is damaged`)
  }

  /** Replaces a name's history and its current version. */
  restore({ name, versions, current, last }: Deployment): Deployment {
    this.checkReadable(name)
    return this.#put(name, versions, { current: last.version, now: true, ended: current === undefined })
  }

  /** Rewrites a record once half of its lifetime has passed. The record of an undeployed name is left to expire. */
  renew({ name, versions, current }: Deployment): void {
    const record = this.#mesh.records.get(DEPLOYMENT, name)
    if (record === undefined || current === undefined || record.expiry - Date.now() > RECORD_TTL_MS / 2) return
    this.#put(name, versions, { current: current.version, now: false })
  }

  /** Rewrites the records that `author` wrote last, so that they outlive its revocation. */
  adopt(author: string): void {
    const { records } = this.#mesh
    for (const record of records.list(DEPLOYMENT)) {
      if (record.author === author) records.put(DEPLOYMENT, record.key, record.payload, { ttl: RECORD_TTL_MS, durable: true })
    }
  }

  #required(name: string): Deployment {
    this.checkReadable(name)
    const deployment = this.get(name)
    if (deployment === undefined)
      throw new NotFoundError(`nothing was deployed under the name ${JSON.stringify(name.slice(0, 80))}; mesh ps lists the deployed names`)
    return deployment
  }

  #put(name: string, versions: DeployedVersion[], state: { current: string; now: boolean; ended?: boolean }): Deployment {
    const record = this.#mesh.records.put(DEPLOYMENT, name, encode({ versions, ended: false, ...state, format: DEPLOY_FORMAT }), {
      ttl: RECORD_TTL_MS,
      durable: true
    })
    return this.#parse(record)!
  }

  /** Returns undefined if the record is malformed. */
  #parse(record: MeshRecord): Deployment | undefined {
    if (!this.#parsed.has(record)) this.#parsed.set(record, parse(record))
    return this.#parsed.get(record)
  }
}

function parse({ key, payload, sequence }: Pick<MeshRecord, 'key' | 'payload' | 'sequence'>): Deployment | undefined {
  try {
    const { versions, current, ended, now } = recordSchema.parse(withoutFormat(`the deployment record of ${key}`, decode(payload)))
    const last = versions.find(v => v.version === current)
    if (last === undefined) return undefined
    return { name: key, versions, current: ended ? undefined : last, last, now, sequence }
  } catch {
    return undefined
  }
}

/** A version may be abbreviated to its last characters, because all CIDs share a prefix. */
function matches({ version }: DeployedVersion, named: string): boolean {
  return version === named || (named.length >= 6 && version.endsWith(named))
}
