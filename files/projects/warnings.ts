import { writeFile } from 'node:fs/promises'

/** Adds lines to a job's log. */
export type Log = (level: 'info' | 'warn' | 'error', lines: string[]) => void

/** Logs a warning unless another worker on this node has done so. @param marker - the path of the file that records this */
export async function warnOnce(marker: string, log: Log, message: string): Promise<void> {
  // If the marker cannot be written, the warning is merely repeated.
  const error = await writeFile(marker, '', { flag: 'wx' }).catch((error: NodeJS.ErrnoException) => error)
  if (error?.code !== 'EEXIST') log('warn', [message])
}
