import { execFile } from 'node:child_process'
import { readFile } from 'node:fs/promises'
import { networkInterfaces } from 'node:os'
import { promisify } from 'node:util'

/** Returns the MTU of the interface with this IP address, or undefined if there is none or the system does not report it. */
export async function interfaceMtu(address: string): Promise<number | undefined> {
  const [name] = Object.entries(networkInterfaces()).find(([, entries]) => entries?.some(entry => entry.address === address)) ?? []
  if (name === undefined) return undefined
  // Only Linux has this file.
  return Number(await readFile(`/sys/class/net/${name}/mtu`, 'utf8').catch(() => '')) || undefined
}

/** Returns the MTU of the route to an IP address, if it has one of its own. Linux sets it when a router reports a smaller link. */
export async function routeMtu(address: string): Promise<number | undefined> {
  // Without iproute2, only the MTUs of the interfaces are known.
  const { stdout } = await promisify(execFile)('ip', ['route', 'get', address], { timeout: 3000 }).catch(() => ({ stdout: '' }))
  return Number(/\bmtu (?:lock )?(\d+)/.exec(stdout)?.[1]) || undefined
}
