import type { Mesh, MeshRecord } from '../../../mesh/index.ts'

/** The records of a forgotten job expire after this long, which makes room for the records of other jobs. */
export const FORGOTTEN_RECORD_TTL_MS = 3_600_000
const KINDS = ['job', 'job-control', 'job-account']

const expiresSoon = ({ expiry }: MeshRecord) => expiry <= Date.now() + FORGOTTEN_RECORD_TTL_MS

/** Shortens the lifetime of this node's records of an ended job. Each job has several records, and a mesh holds a limited number. */
export function expireJobRecords({ records, peer }: Pick<Mesh, 'records' | 'peer'>, job: string): void {
  for (const kind of KINDS) {
    for (const record of records.list(kind)) {
      const { key, payload, author } = record
      if (author !== peer || (key !== job && !key.startsWith(`${job}/`)) || expiresSoon(record)) continue
      records.put(kind, key, payload, { ttl: FORGOTTEN_RECORD_TTL_MS, durable: true })
    }
  }
}

/** Whether a job record belongs to an ended job whose records are about to expire. */
export function isExpiring({ records }: Pick<Mesh, 'records'>, record: MeshRecord): boolean {
  return expiresSoon(record) && records.get('job-control', `${record.key}/result`) !== undefined
}
