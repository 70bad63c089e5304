// The model of a training job is copied to a temporary folder before another job takes it. The folder's name tells where it came from.
import { mkdtemp } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, join } from 'node:path'

export function makeJobModelFolder(job: string): Promise<string> {
  return mkdtemp(join(tmpdir(), `job-${job}-`))
}

/** Returns the job whose model was copied to `path`, or undefined for any other path. */
export function jobOfModelFolder(path: string): string | undefined {
  return /^job-(.+)-\w{6}$/.exec(basename(path))?.[1]
}
