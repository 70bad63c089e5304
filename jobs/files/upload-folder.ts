// Where a node keeps the files that were uploaded with a job. They are outside the job's folder, because they are never offered to peers.
import { basename, dirname, join } from 'node:path'
import { UPLOAD_PREFIX } from '../types.ts'

/** Returns the folder that has a subfolder for each job with an upload. @param jobsFolder - the folder of the jobs' own folders */
export function uploadsFolderOf(jobsFolder: string): string {
  return join(dirname(jobsFolder), 'uploads')
}

/** Returns the folder that stands for the root of the client's file system. */
export function uploadFolderOf(jobFolder: string): string {
  return join(uploadsFolderOf(dirname(jobFolder)), basename(jobFolder), UPLOAD_PREFIX)
}

/** Returns a copy of plain data in whose strings `from` has been replaced. */
export function withReplaced<T>(value: T, from: string, to: string): T {
  return JSON.parse(JSON.stringify(value), (_, item) => (typeof item === 'string' ? item.replaceAll(from, () => to) : item))
}
