/** Finds the control sockets of this user's nodes on this machine. */
import { existsSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { EMBEDDED, SOCKET, socketPath } from '../protocol.ts'
import { Transport } from './transport.ts'

const INVITE_TTL_MS = 120_000
const ANSWER_TIMEOUT_MS = 15_000

/** Returns an invite from the first running node whose state folder is in `base`. @throws UnreachableError if that node does not answer */
export async function inviteOfLocalNode(base: string, signal?: AbortSignal): Promise<string | undefined> {
  for (const name of foldersWithSocket(base, false)) {
    try {
      const call = { method: 'POST', path: '/invite', body: { ttl: INVITE_TTL_MS }, timeout: ANSWER_TIMEOUT_MS, signal } as const
      return (await new Transport(socketPath(join(base, name))).json<{ invite: string }>(call)).invite
    } catch (error) {
      if (!isDead(error)) throw error
    }
  }
  return undefined
}

/** Returns whether an error from a control socket means that no process is listening on it. */
export function isDead(error: unknown): boolean {
  const code = ((error as Error).cause as NodeJS.ErrnoException | undefined)?.code
  return code === 'ECONNREFUSED' || code === 'ENOENT' || code === 'ECONNRESET'
}

/** Returns the names of the state folders that contain a socket, in the order in which nodes claim them, with embedded nodes last. */
export function foldersWithSocket(base: string, embedded: boolean): string[] {
  let names: string[]
  try {
    names = readdirSync(base)
  } catch {
    return []
  }
  return names
    .filter(name => existsSync(join(base, name, SOCKET)))
    .filter(name => embedded || !EMBEDDED.test(name))
    .sort((a, b) => Number(EMBEDDED.test(a)) - Number(EMBEDDED.test(b)) || a.localeCompare(b, 'en', { numeric: true }))
}
