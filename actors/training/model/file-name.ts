import { basename } from 'node:path'

/** Returns the sanitized name under which a job stores the file at `path`. */
export function modelFileName(path: string): string {
  return basename(path)
    .replace(/[^\w.-]/g, '_')
    .slice(-100)
    .replace(/^[.-]/, '_')
}
