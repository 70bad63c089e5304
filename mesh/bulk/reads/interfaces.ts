import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { isIPv6 } from 'node:net'
import { networkInterfaces } from 'node:os'

export type Direction = 'received' | 'sent'

/** Returns the name of the interface that leads to an address. It is undefined for this machine's own addresses, and without a route. */
export async function interfaceTo(ip: string): Promise<string | undefined> {
  const socket = createSocket(isIPv6(ip) ? 'udp6' : 'udp4')
  try {
    // Connecting a UDP socket looks up the route, and sends nothing.
    socket.connect(1, ip)
    await once(socket, 'connect')
    const local = socket.address().address
    if (local === ip) return undefined
    const found = Object.entries(networkInterfaces()).find(([, all]) =>
      all?.some(({ address, internal }) => address === local && !internal)
    )
    // An alias such as eth0:1 has no counters of its own.
    return found?.[0].split(':')[0]
  } catch {
    // If there is no route, the transfer itself reports that.
    return undefined
  } finally {
    socket.close()
  }
}

/** Returns the bytes that an interface has carried for all processes, or undefined if the system does not tell. */
export function countedBytes(name: string, direction: Direction): number | undefined {
  try {
    const rows = readFileSync('/proc/self/net/dev', 'latin1').split('\n')
    const row = rows.find(row => row.trimStart().startsWith(`${name}:`))
    return row === undefined ? undefined : Number(row.trim().split(/[:\s]+/)[direction === 'received' ? 1 : 9])
  } catch {
    // Only Linux has this file.
    return undefined
  }
}
