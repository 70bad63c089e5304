import { readFileSync } from 'node:fs'

/** A process that has been killed stays a zombie until it is reaped, which the first process of a container may never do. */
export function isRunning(pid: number): boolean {
  try {
    return !/\) Z /.test(readFileSync(`/proc/${pid}/stat`, 'utf8'))
  } catch {
    return false
  }
}
