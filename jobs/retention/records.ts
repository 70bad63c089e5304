// The replicated records that decide how long ended jobs are kept.
//
// An ended job takes about six of the mesh's 10,000 replicated records, and the newest 50 take about three more each. Deleting a job frees
// most of them within minutes while all members are up.
import { encode } from 'cborg'
import { z } from 'zod'
import { InvalidParametersError } from '../../common/index.ts'
import type { Mesh, MeshRecord } from '../../mesh/index.ts'
import { FORGOTTEN_RECORD_TTL_MS, lastRecordTtl, type MemberView } from '../agent/record-expiry.ts'
import { checkRecord, decodeOrUndefined, jobResultSchema, RECORD_FORMAT } from '../records.ts'
import type { RetentionSettings } from '../types.ts'
import { DEFAULT_RETENTION, MAX_KEPT_JOBS } from './rules.ts'

const KIND = 'job-retention'
const SETTINGS_KEY = 'settings'
const PERMANENT_TTL_MS = 10 * 365 * 86_400_000
/** A node that was down when a job was deleted learns of that if it returns within this time. */
const DELETION_TTL_MS = 90 * 86_400_000

/** The marks that a job can have. Each is a record with the key `JOB/MARK`, so that concurrent changes of two marks cannot conflict. */
const markSchemas = {
  /** A copy of the job's record and result. Those expire, and only the node that submitted a job may renew its record. */
  ended: z.object({ record: z.custom<Uint8Array>(value => value instanceof Uint8Array), result: jobResultSchema }),
  fetched: z.object({ at: z.number() }),
  /** An actor has loaded the job's model. */
  loaded: z.object({}),
  pin: z.object({ pinned: z.boolean() }),
  /** `requested` is set by `mesh rm`. The result tells a node that was down that the job has ended. */
  deleted: z.object({ reason: z.string().max(512), requested: z.boolean(), name: z.string().optional(), result: jobResultSchema })
}

export type Marks = { [M in keyof typeof markSchemas]: z.infer<(typeof markSchemas)[M]> }

const settingsFields = { maxAgeMs: z.int().min(1000), maxBytes: z.int().nonnegative(), maxJobs: z.int().min(0).max(MAX_KEPT_JOBS) }

const expiresSoon = ({ expiry }: MeshRecord) => expiry <= Date.now() + FORGOTTEN_RECORD_TTL_MS

/** Reads and writes the marks of jobs and the retention settings. */
export class RetentionRecords {
  readonly #mesh: MemberView
  readonly #records: Mesh['records']
  /** The last version of each record. The mesh drops the records of a node that leaves, and its pins must not go with it. */
  readonly #seen = new Map<string, MeshRecord>()

  constructor(mesh: MemberView & Pick<Mesh, 'records'>) {
    this.#mesh = mesh
    this.#records = mesh.records
  }

  /** Calls back for each mark that exists, and then for each new one. Returns a function that unsubscribes. */
  watch(callback: (job: string) => void): () => void {
    const see = (record: MeshRecord) => {
      this.#seen.set(record.key, record)
      if (record.key !== SETTINGS_KEY) callback(record.key.split('/')[0]!)
    }
    for (const record of this.#records.list(KIND)) see(record)
    return this.#records.on(KIND, see)
  }

  /** Writes the records again that the mesh has dropped before their expiry. */
  restore(): void {
    for (const { key, payload, expiry } of [...this.#seen.values()]) {
      const ttl = expiry - Date.now()
      if (ttl <= FORGOTTEN_RECORD_TTL_MS && this.#record(key) === undefined) this.#seen.delete(key)
      else if (this.#records.get(KIND, key) === undefined) this.#records.put(KIND, key, payload, { ttl })
    }
  }

  /** @throws MalformedError if the mark is damaged or of a newer release. Taking it for absent could delete a pinned job. */
  get<M extends keyof Marks>(job: string, mark: M): Marks[M] | undefined {
    const record = this.#record(`${job}/${mark}`)
    // An empty record has replaced the mark of a deleted job.
    if (record === undefined || record.payload.length === 0) return undefined
    return checkRecord(`retention record ${record.key}`, markSchemas[mark] as z.ZodType, decodeOrUndefined(record.payload)) as Marks[M]
  }

  set<M extends keyof Marks>(job: string, mark: M, value: Marks[M]): void {
    // An unpinned job can be deleted at any time, and its mark only has to reach the nodes that are down.
    const temporary = mark === 'deleted' || (value as Partial<Marks['pin']>).pinned === false
    this.#put(`${job}/${mark}`, value, temporary ? DELETION_TTL_MS : PERMANENT_TTL_MS)
  }

  /** Returns the ids of the jobs that have this mark. */
  jobsWith(mark: keyof Marks): string[] {
    return [...this.#seen.keys()].filter(key => key.endsWith(`/${mark}`)).map(key => key.split('/')[0]!)
  }

  /** Withdraws the marks of a deleted job, except for the one that says so. */
  withdraw(job: string): void {
    for (const mark of ['ended', 'fetched', 'loaded', 'pin']) {
      const record = this.#record(`${job}/${mark}`)
      // Writing over an unpinned job's mark could undo a pin that has not arrived yet.
      if (record === undefined || expiresSoon(record) || (mark === 'pin' && this.get(job, 'pin')?.pinned === false)) continue
      this.#records.put(KIND, record.key, new Uint8Array(), { ttl: lastRecordTtl(this.#mesh) })
    }
  }

  /** Lets the mark of a deleted job expire soon, to make room for other records. */
  expireDeletion(job: string): void {
    const record = this.#record(`${job}/deleted`)
    if (record !== undefined && !expiresSoon(record))
      this.#records.put(KIND, record.key, record.payload, { ttl: lastRecordTtl(this.#mesh) })
  }

  /** @throws MalformedError if the settings are damaged or of a newer release */
  settings(): RetentionSettings {
    const record = this.#record(SETTINGS_KEY)
    if (record === undefined) return DEFAULT_RETENTION
    return checkRecord('retention settings', z.object(settingsFields), decodeOrUndefined(record.payload))
  }

  /** @throws InvalidParametersError that names the first invalid setting */
  changeSettings(change: Partial<RetentionSettings>): void {
    const given = Object.entries(change).filter(([, value]) => value !== undefined)
    const { data, error } = z.strictObject(settingsFields).safeParse({ ...this.settings(), ...Object.fromEntries(given) })
    if (error !== undefined) {
      const { path, message } = error.issues[0]!
      throw new InvalidParametersError(`retention settings, ${path.join('.') || 'fields'}: ${message}`)
    }
    this.#put(SETTINGS_KEY, data, PERMANENT_TTL_MS)
  }

  #record(key: string): MeshRecord | undefined {
    const record = this.#records.get(KIND, key) ?? this.#seen.get(key)
    return record !== undefined && record.expiry > Date.now() ? record : undefined
  }

  #put(key: string, value: object, ttl: number): void {
    this.#records.put(KIND, key, encode({ format: RECORD_FORMAT, ...value }), { ttl })
  }
}
