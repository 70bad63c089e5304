import type { Multiaddr } from '@multiformats/multiaddr'

/** Returns the IP address of a plain TCP multiaddr, or undefined for any other kind of address. */
export function ipOf(address: Multiaddr | undefined): string | undefined {
  const [network, transport, ...rest] = address?.getComponents() ?? []
  if (rest.some(({ name }) => name === 'p2p-circuit')) return undefined
  return (network?.name === 'ip4' || network?.name === 'ip6') && transport?.name === 'tcp' ? network.value : undefined
}

/**
 * Returns the trainer's IP address if it listens on exactly one, as it does when `--listen` names one. Every other listener for its
 * channels binds to that address too.
 */
export function onlyIp(listening: readonly Multiaddr[]): string | undefined {
  const [ip, ...others] = new Set(listening.map(ipOf))
  return others.length === 0 ? ip : undefined
}
