import { createHash } from 'node:crypto'
import type { Host } from '../../hosts/index.ts'

export const IN_PROJECT = { cwd: 'project' }

/** Returns bytes that cannot be compressed. */
export function noise(seed: string, bytes: number): Buffer {
  return createHash('shake256', { outputLength: bytes }).update(seed).digest()
}

/** Returns the digest that plain Python finds for these paths of a host's project. */
export async function plainDigest(host: Host, paths: string): Promise<string> {
  return (await host.output(`python digest.py ${paths}`, IN_PROJECT)).trim().split(' ').at(-1)!
}
