import { createHash } from 'node:crypto'
import { existsSync, readFileSync } from 'node:fs'

/** Returns an id of this machine that survives reboots, or undefined if there is none. It is hashed, as machine-id(5) requires. */
export function machineIdentity(file = '/etc/machine-id'): string | undefined {
  // A container's machine id comes from its image, so it is the same in all containers and changes with each build.
  if (existsSync('/.dockerenv') || existsSync('/run/.containerenv') || process.env['KUBERNETES_SERVICE_HOST'] !== undefined)
    return undefined
  try {
    const id = readFileSync(file, 'utf8').trim()
    return /^[0-9a-f]{32}$/.test(id) ? createHash('sha256').update(`gradmesh machine ${id}`).digest('hex').slice(0, 32) : undefined
  } catch {
    return undefined
  }
}
