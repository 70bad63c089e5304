import type { Mesh, MeshRecord } from '../../mesh/index.ts'

/** The records of a forgotten job expire within this time, which makes room for the records of other jobs. */
export const FORGOTTEN_RECORD_TTL_MS = 3_600_000
/** This is time enough for every node that is up to receive a record, and to apply the retention rules once. */
const DELIVERY_TTL_MS = 120_000
const KINDS = ['job', 'job-control', 'job-account', 'job-logs']

const expiresSoon = ({ expiry }: MeshRecord) => expiry <= Date.now() + FORGOTTEN_RECORD_TTL_MS

export type MemberView = Pick<Mesh, 'allMembersUp'>

/** Returns the lifetime of the last version of a forgotten job's record. It is longer if that may let a node that is down see it. */
export function lastRecordTtl(mesh: MemberView): number {
  return mesh.allMembersUp() ? DELIVERY_TTL_MS : FORGOTTEN_RECORD_TTL_MS
}

/** Shortens the lifetime of this node's records of an ended job. Each job has several records, and a mesh holds a limited number. */
export function expireJobRecords(mesh: MemberView & Pick<Mesh, 'records' | 'peer'>, job: string): void {
  const { records, peer } = mesh
  for (const kind of KINDS) {
    for (const record of records.list(kind)) {
      const { key, payload, author } = record
      if (author !== peer || (key !== job && !key.startsWith(`${job}/`)) || expiresSoon(record)) continue
      records.put(kind, key, payload, { ttl: lastRecordTtl(mesh), durable: true })
    }
  }
}

/** Whether a job record belongs to an ended job whose records are about to expire. */
export function isExpiring({ records }: Pick<Mesh, 'records'>, record: MeshRecord): boolean {
  return expiresSoon(record) && records.get('job-control', `${record.key}/result`) !== undefined
}
