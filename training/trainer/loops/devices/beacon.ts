import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { text } from 'node:stream/consumers'
import { scaledByLoad } from '../../../../mesh/index.ts'

const TIMEOUT_MS = 5000

/** Where a trainer listens on its trusted network, and what it answers there. Machines at different sites may have the same address. */
export interface Beacon {
  host: string
  port: number
  word: string
}

/** Lets other trainers find out whether they reach this one on its trusted network. NCCL would take minutes to notice that they do not. */
export async function openBeacon(host: string): Promise<{ beacon: Beacon; close(): void }> {
  const word = randomUUID()
  // A peer that hangs up early has given up, and says so itself.
  const server = createServer(socket => socket.on('error', () => {}).end(word))
  await once(server.listen(0, host), 'listening')
  return { beacon: { host, port: (server.address() as AddressInfo).port, word }, close: () => server.close() }
}

/** Returns why a beacon cannot be reached from this address, or undefined if it can. */
export async function problemReaching({ host, port, word }: Beacon, localAddress: string): Promise<string | undefined> {
  try {
    const answer = await text(connect({ host, port, localAddress, signal: AbortSignal.timeout(scaledByLoad(TIMEOUT_MS)) }))
    return answer === word ? undefined : `${host} is another machine when it is called from ${localAddress}`
  } catch (error) {
    const { name, code, message } = error as NodeJS.ErrnoException
    return `${localAddress} cannot reach ${host} (${name === 'AbortError' ? 'no response' : (code ?? message)})`
  }
}
