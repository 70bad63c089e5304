import { createHost, type Host, type HostInit } from './host.ts'
import type { KeyValue } from './state/index.ts'

/**
 * Creates a host on the ports that this node used last time, if `listen` allows any port. That keeps its invites, and the addresses that
 * other nodes remember, valid after a restart. If one of those ports is in use, free ports are chosen instead.
 *
 * @param store - where the ports are persisted
 */
export async function hostOnLastPort(init: HostInit, store: KeyValue): Promise<Host> {
  const { listen } = init
  const family = (address: string) => address.split('/', 2)[1]
  // Stored ports are matched to addresses by address family, so each family may occur only once.
  if (new Set(listen.map(family)).size < listen.length || !listen.every(address => address.endsWith('/tcp/0')))
    return await createHost(init)
  const last = store.get('port')
  const ports = last === undefined ? [] : new TextDecoder().decode(last).split(',')
  const previous = listen.map((address, i) => address.replace(/0$/, ports[i] ?? '0'))
  // The error can be dropped: unless the old ports caused it, the second attempt throws it again.
  const reused = ports.length === 0 ? undefined : await createHost({ ...init, listen: previous }).catch(() => undefined)
  const host = reused ?? (await createHost(init))
  const taken = listen.map(
    address =>
      host
        .listening()
        .find(own => family(own) === family(address))
        ?.split('/')[4] ?? '0'
  )
  store.put('port', new TextEncoder().encode(taken.join()))
  return host
}
