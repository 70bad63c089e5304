import { accessSync, constants } from 'node:fs'
import { join } from 'node:path'
import { makeFolder } from '../../mesh/state/index.ts'
import { socketPath } from '../../web/client/index.ts'
import type { Finding, Machine } from './finding.ts'

/** Checks the folder that holds the state of this user's nodes. */
export async function checkState({ stateBase }: Machine): Promise<Finding[]> {
  const mend = 'set XDG_STATE_HOME to a short, writable path, or pass --state-dir'
  try {
    makeFolder(stateBase, 0o700)
    accessSync(stateBase, constants.W_OK)
    // This is the longest folder name that a node chooses by itself.
    socketPath(join(stateBase, 'node-255'))
    return [{ check: 'state folder', standing: 'ok', message: stateBase }]
  } catch (error) {
    return [{ check: 'state folder', standing: 'broken', message: `${stateBase} cannot be used: ${(error as Error).message}`, mend }]
  }
}
