import type { Mesh, MeshRecord } from '../../../mesh/index.ts'

/** What the mesh knows of a job that nodes have forgotten goes after so long, ms: room for the records of others. */
export const FAREWELL = 3_600_000
const KINDS = ['job', 'job-control', 'job-account']

const leaves = ({ expiry }: MeshRecord) => expiry <= Date.now() + FAREWELL

/** Lets this node's records of an ended job run out soon: each job has several, and a mesh holds a bounded number. */
export function bidFarewell({ records, peer }: Pick<Mesh, 'records' | 'peer'>, job: string): void {
  for (const kind of KINDS) {
    for (const record of records.list(kind)) {
      const { key, payload, author } = record
      if (author !== peer || (key !== job && !key.startsWith(`${job}/`)) || leaves(record)) continue
      records.put(kind, key, payload, { ttl: FAREWELL, durable: true })
    }
  }
}

/** Whether a record is the last word of a job that has ended and is being forgotten. */
export function isFarewell({ records }: Pick<Mesh, 'records'>, record: MeshRecord): boolean {
  return leaves(record) && records.get('job-control', `${record.key}/result`) !== undefined
}
