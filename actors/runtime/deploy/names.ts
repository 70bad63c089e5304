import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import type { MeshRecord } from '../../../mesh/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { Traits } from '../sandbox/index.ts'
import { traitsSchema } from '../sandbox/index.ts'
import { formatError, withoutFormat } from './format.ts'

/** Kind of the records that say what a name stands for. */
const DEPLOYMENT = 'deployment'
/** Versions that a name remembers. */
const MAX_VERSIONS = 16
const TTL = 180 * 86_400_000

/** One version that was deployed under a name. */
export interface DeployedVersion {
  version: string
  /** Milliseconds since 1970, by the clock of the node that deployed it. */
  at: number
  /** Peer id of that node. */
  by: string
  /** What it is called in its code. */
  defined: string
  traits: Traits
}

/** What a name stands for: a record that every member holds, written by any. */
export interface Deployment {
  name: string
  /** In the order in which they were deployed. */
  versions: DeployedVersion[]
  /** The one that new activations run; none once it was undeployed. */
  current: DeployedVersion | undefined
  /** The same, or what it was before the name was undeployed. */
  last: DeployedVersion
  /** Activations of other versions end when they are next between two turns. */
  now: boolean
  /** Number of this version of the record. */
  sequence: number
}

const text = z.string().max(128)
const recordSchema = z.strictObject({
  versions: z.array(z.strictObject({ version: text, at: z.number(), by: text, defined: text, traits: traitsSchema })).max(MAX_VERSIONS),
  current: text,
  /** It was undeployed while that was current. */
  ended: z.boolean(),
  now: z.boolean()
})

/** The names under which code is deployed, as this node sees them. There is no other register of them. */
export class Names {
  readonly #mesh: Pick<RuntimeMesh, 'peer' | 'records'>
  /** By the record that it was read of. */
  readonly #read = new WeakMap<MeshRecord, Deployment | undefined>()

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

  /** @returns unsubscribes */
  on(callback: (deployment: Deployment) => void): () => void {
    return this.#mesh.records.on(DEPLOYMENT, record => {
      const deployment = this.#parse(record)
      if (deployment !== undefined) callback(deployment)
    })
  }

  /** `version` is what the name stands for from now on. */
  deploy(name: string, version: Omit<DeployedVersion, 'at' | 'by'>, now: boolean): Deployment {
    this.checkReadable(name)
    const known = this.get(name)?.versions.filter(v => v.version !== version.version) ?? []
    const added = { ...version, at: Date.now(), by: this.#mesh.peer }
    return this.#put(name, [...known.slice(-(MAX_VERSIONS - 1)), added], { current: added.version, now })
  }

  /**
   * The version before the current one, or `to`, is what the name stands for from now on; after an end, the one that was current then.
   *
   * @throws NotFoundError when nothing is deployed under the name, InvalidParametersError when there is no such version
   */
  rollBack(name: string, to: string | undefined, now: boolean): Deployment {
    const { versions, current, last } = this.#required(name)
    const place = versions.indexOf(last) - (current === undefined ? 0 : 1)
    const chosen = to === undefined ? versions[place] : versions.find(v => matches(v, to))
    if (chosen === undefined) {
      const known = versions.map(v => v.version.slice(-12)).join(', ')
      throw new InvalidParametersError(`${name} has no version ${to ?? 'before the current one'}; deployed were, oldest first: ${known}`)
    }
    return this.#put(name, versions, { current: chosen.version, now })
  }

  /** The name stands for nothing. @throws NotFoundError */
  undeploy(name: string): Deployment {
    const { versions, current } = this.#required(name)
    if (current === undefined) throw new NotFoundError(`nothing is deployed under the name ${name}`)
    return this.#put(name, versions, { current: current.version, now: true, ended: true })
  }

  /** Writes a record that nobody changes anew before it expires. One that stands for nothing may expire. */
  renew({ name, versions, current }: Deployment): void {
    const record = this.#mesh.records.get(DEPLOYMENT, name)
    if (record === undefined || current === undefined || record.expiry - Date.now() > TTL / 2) return
    this.#put(name, versions, { current: current.version, now: false })
  }

  #required(name: string): Deployment {
    this.checkReadable(name)
    const deployment = this.get(name)
    if (deployment === undefined)
      throw new NotFoundError(`nothing was deployed under the name ${JSON.stringify(name.slice(0, 80))}; mesh ps lists what is`)
    return deployment
  }

  #put(name: string, versions: DeployedVersion[], state: { current: string; now: boolean; ended?: boolean }): Deployment {
    const record = this.#mesh.records.put(DEPLOYMENT, name, encode({ versions, ended: false, ...state }), { ttl: TTL, durable: true })
    return this.#parse(record)!
  }

  /** Undefined for what has not the form that it must have. */
  #parse(record: MeshRecord): Deployment | undefined {
    if (!this.#read.has(record)) this.#read.set(record, parse(record))
    return this.#read.get(record)
  }
}

function parse({ key, payload, sequence }: MeshRecord): Deployment | undefined {
  try {
    const { versions, current, ended, now } = recordSchema.parse(withoutFormat(`the deployment record of ${key}`, decode(payload)))
    const last = (versions as DeployedVersion[]).find(v => v.version === current)
    if (last === undefined) return undefined
    return { name: key, versions: versions as DeployedVersion[], current: ended ? undefined : last, last, now, sequence }
  } catch {
    return undefined
  }
}

/** A version may be named by its end: CIDs begin alike. */
function matches({ version }: DeployedVersion, named: string): boolean {
  return version === named || (named.length >= 6 && version.endsWith(named))
}
