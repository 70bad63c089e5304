/** Finds the addresses over which the ranks of a script can reach each other. Their traffic does not pass through the mesh. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { networkInterfaces } from 'node:os'

const PROBE_TIMEOUT_MS = 3000
const MAX_HOSTS = 16

export interface ReservedPort {
  /** The addresses of this machine. Loopback comes last, because it is of use only if all ranks are here. */
  hosts: string[]
  port: number
  release(): void
}

/**
 * Keeps a port free for the script. Until then it answers with a token, by which others tell this machine from one with its address.
 *
 * @param multiaddrs - the addresses that the node announces and listens on
 */
export async function reservePort(multiaddrs: readonly string[], token: string): Promise<ReservedPort> {
  const all = [...new Set(multiaddrs.flatMap(address => /^\/(?:ip|dns)[46]?\/([^/]+)/.exec(address)?.[1] ?? []))]
  const outward = all.filter(host => !isLoopback(host)).slice(0, MAX_HOSTS)
  // A prober that hangs up early is no failure.
  const server = createServer(socket => socket.on('error', () => {}).end(token, () => socket.destroy()))
  await once(server.listen({ port: 0, host: outward.length === 0 ? all[0] : undefined }), 'listening')
  // A failed accept affects only one probe, whose client reports it.
  server.on('error', () => {})
  const { port } = server.address() as AddressInfo
  return { hosts: [...outward, ...all.filter(isLoopback)], port, release: () => void server.close() }
}

/** Returns this machine's address on the route to each of the hosts that answers with the token. */
export async function probeHosts(hosts: readonly string[], port: number, token: string): Promise<Record<string, string>> {
  const routes: Record<string, string> = {}
  const probe = async (host: string): Promise<void> => {
    const socket = connect({ host, port, signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) })
    try {
      await once(socket, 'connect')
      const own = socket.localAddress!
      const [answer] = await once(socket, 'data')
      if (String(answer) === token) routes[host] = own
    } catch {
      // A host that cannot be reached is left out, and the leader reports it if none is left.
    } finally {
      socket.destroy()
    }
  }
  await Promise.all(hosts.map(probe))
  return routes
}

/** Returns the name of the network interface that has an address. */
export function interfaceOf(address: string): string | undefined {
  return Object.entries(networkInterfaces()).find(([, own]) => own?.some(entry => entry.address === address))?.[0]
}

function isLoopback(host: string): boolean {
  return host.startsWith('127.') || host === '::1' || host === 'localhost'
}
