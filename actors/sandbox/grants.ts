import { realpathSync } from 'node:fs'
import { contains } from '../../common/index.ts'

/** The permissions that a sandbox process has beyond the defaults. */
export interface Grants {
  network: boolean
  /** Whether it may start child processes, which Node's permission model does not confine. */
  childProcesses: boolean
  /** Whether it may load native addons, which are not confined either. */
  addons: boolean
  /** Absolute paths of files and folders that it may read. */
  read: string[]
  /** Absolute paths that it may read and write. */
  write: string[]
  /** Its environment variables. They are set once Node.js has started, so they cannot change how it runs. */
  env?: Record<string, string>
}

export const noGrants: Grants = { network: false, childProcesses: false, addons: false, read: [], write: [] }

/** Every folder of the machine can be reached through these (`/proc/self/root`, `/dev/fd`). */
const ESCAPE_PATHS = ['/proc', '/dev/fd']

/**
 * Returns the granted paths that exist on this node and are safe to open. The policy applies to all machines and cannot check this itself.
 *
 * @param stateDir - the node's state folder, which holds its keys and the control socket's token. This check only keeps a broad grant
 *   from exposing it by mistake; docs/actors/deploying.md describes the limits.
 * @param withheld - called with a warning for each path that is omitted
 */
export function usablePaths(paths: readonly string[], stateDir: string, withheld: (why: string) => void): string[] {
  return paths.filter(path => {
    const why = reasonToWithhold(path, stateDir)
    if (why !== undefined) withheld(`${path} is not granted on this node: ${why}`)
    return why === undefined
  })
}

function reasonToWithhold(path: string, stateDir: string): string | undefined {
  try {
    const real = realpathSync(path)
    const exposes = [realpathSync(stateDir), ...ESCAPE_PATHS].some(guarded => contains(guarded, real) || contains(real, guarded))
    return exposes ? "it would expose the node's own folder; grant a folder outside it" : undefined
  } catch (error) {
    return (error as Error).message
  }
}
