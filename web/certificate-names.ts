import { lookup, lookupService } from 'node:dns/promises'
import { isIP } from 'node:net'
import { hostname, networkInterfaces } from 'node:os'
import { orTimeout } from '../common/index.ts'

const RESOLVER_TIMEOUT_MS = 3000

/** Returns the names and addresses by which clients may reach this machine, and `others` without their ports. */
export async function namesOfHost(others: readonly string[]): Promise<string[]> {
  const interfaces = Object.values(networkInterfaces()).flatMap(all => all ?? [])
  // A link-local address is valid only together with its interface.
  const addresses = interfaces.map(({ address }) => address).filter(address => !address.startsWith('fe80:'))
  const given = others.map(name => (isIP(name) ? name : URL.parse(`http://${name}`)?.hostname.replace(/^\[|\]$/g, '')))
  const full = await orTimeout(fullNames(hostname()), RESOLVER_TIMEOUT_MS, () => [])
  const names = [hostname(), ...full, 'localhost', '127.0.0.1', ...addresses, ...given]
  return [...new Set(names)].filter(name => name !== undefined && name !== '0.0.0.0' && name !== '::') as string[]
}

/** Finds the fully qualified names of a host through its addresses. A host that the resolver does not know has none. */
export async function fullNames(host: string, resolver = { lookup, lookupService }): Promise<string[]> {
  const addresses = await resolver.lookup(host, { all: true }).catch(() => [])
  const answers = await Promise.allSettled(addresses.map(({ address }) => resolver.lookupService(address, 0)))
  const names = answers.flatMap(answer => (answer.status === 'fulfilled' ? [answer.value.hostname] : []))
  return names.filter(name => name.includes('.') && !isIP(name))
}
