import { setMaxListeners } from 'node:events'
import { connect } from 'node:net'
import type { Libp2p } from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { scaledByLoad } from './overload.ts'

/** The delay between connection attempts to two addresses of one peer, as in Happy Eyeballs (RFC 8305, section 5). */
const STAGGER_MS = 250
/** The longest delay that `setTimeout` accepts. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1

/**
 * Makes `libp2p.dial` try several addresses of a peer in parallel. By default it tries them one by one, public addresses first, so a few
 * that never answer (behind a firewall, on another network, or on a bridge inside the peer's machine) use up the whole dial timeout.
 *
 * @param timeoutMs - how long each address has to accept a connection, and then to finish its handshake
 */
export function enableParallelDialing(libp2p: Libp2p, timeoutMs: number): void {
  const stockDial = libp2p.dial.bind(libp2p)
  // On an overloaded machine, a fixed limit would end every handshake, and their repetitions would keep it overloaded.
  const dial: Libp2p['dial'] = (target, options = {}) => {
    const timeout = new AbortController()
    let timer: NodeJS.Timeout | undefined
    const onProgress: typeof options.onProgress = event => {
      // A dial that joins a running one gets no event for its start. One that may still be queued must not use up its time there.
      const joinsRunning =
        event.type === 'dial-queue:already-in-dial-queue' && libp2p.getDialQueue().every(({ status }) => status !== 'queued')
      if (event.type === 'dial-queue:start-dial' || joinsRunning)
        timer ??= setTimeout(() => timeout.abort(new DOMException('no answer', 'TimeoutError')), scaledByLoad(timeoutMs))
      options.onProgress?.(event)
    }
    const signal = AbortSignal.any([timeout.signal, ...(options.signal ? [options.signal] : [])])
    return stockDial(target, { ...options, signal, onProgress }).finally(() => clearTimeout(timer))
  }
  libp2p.dial = async (target, options = {}) => {
    if (!Array.isArray(target) || target.length < 2) return await dial(target, options)
    const { signal } = options
    const failures: unknown[] = []
    for await (const { address, error } of probeAll(target, timeoutMs, signal)) {
      if (error === undefined) {
        try {
          // Another machine may have the same address. Noise rejects it, and the next address is tried.
          return await dial(address, options)
        } catch (error) {
          failures.push(error)
        }
      } else failures.push(error)
      signal?.throwIfAborted()
    }
    throw new AggregateError(failures, 'none of the addresses answered')
  }
}

/** Returns the multiaddrs to dial for `peer`. Each ends in the peer's id, so that Noise rejects any other node at that address. */
export function dialable(peer: string | undefined, addresses: string[]): Multiaddr[] {
  return addresses.flatMap(address => {
    try {
      const parsed = multiaddr(address)
      const named = parsed.getComponents().findLast(component => component.name === 'p2p')?.value
      if (peer === undefined || named === peer) return [parsed]
      return named === undefined ? [parsed.encapsulate(`/p2p/${peer}`)] : []
    } catch {
      // A peer may announce an invalid address. Its other addresses can still work.
      return []
    }
  })
}

/** Resolves to whether any of `addresses` accepts a TCP connection within `timeoutMs`. */
export async function acceptsTcp(addresses: Multiaddr[], timeoutMs: number): Promise<boolean> {
  const finished = new AbortController()
  setMaxListeners(addresses.length, finished.signal)
  // If this process was busy when the time ran out, `setImmediate` lets it see the connections that were accepted in the meantime.
  const timer = setTimeout(() => setImmediate(() => finished.abort()), timeoutMs)
  const probes = addresses.map(async address => {
    const { error } = await probe(address, MAX_TIMEOUT_MS, finished.signal)
    if (error === undefined) finished.abort()
    return error === undefined
  })
  const accepted = await Promise.all(probes)
  clearTimeout(timer)
  return accepted.includes(true)
}

/** Resolves to whether there are `addresses` and all of them refuse a TCP connection within `timeoutMs`. */
export async function refusesTcp(addresses: Multiaddr[], timeoutMs: number, signal: AbortSignal): Promise<boolean> {
  // Each probe gets its own signal, because many may run at once and Node.js warns about more than ten listeners.
  const results = await Promise.all(addresses.map(address => probe(address, timeoutMs, AbortSignal.any([signal]))))
  return results.length > 0 && results.every(({ error }) => (error as NodeJS.ErrnoException | undefined)?.code === 'ECONNREFUSED')
}

/** Whether a dial failed as it does when a firewall drops or prohibits the connection. A machine that is off looks the same. */
export function mayBeFirewall(error: unknown): boolean {
  if (!(error instanceof Error)) return false
  if (error instanceof AggregateError) return error.errors.some(mayBeFirewall)
  const { name, code = '', cause } = error as NodeJS.ErrnoException
  return ['TimeoutError', 'AbortError'].includes(name) || ['ETIMEDOUT', 'EHOSTUNREACH', 'EACCES'].includes(code) || mayBeFirewall(cause)
}

interface ProbeResult {
  address: Multiaddr
  error?: Error
}

/** Probes `addresses` with plain TCP and yields each result as it arrives. */
async function* probeAll(addresses: Multiaddr[], timeoutMs: number, signal?: AbortSignal): AsyncGenerator<ProbeResult> {
  const finished = new AbortController()
  const ended = signal === undefined ? finished.signal : AbortSignal.any([signal, finished.signal])
  const untried = [...addresses]
  const trying = new Map<Multiaddr, Promise<ProbeResult>>()
  try {
    while (untried.length > 0 || trying.size > 0) {
      const next = untried.shift()
      if (next !== undefined) trying.set(next, probe(next, timeoutMs, ended))
      let timer: NodeJS.Timeout | undefined
      const turn = new Promise<undefined>(resolve => {
        if (untried.length > 0) timer = setTimeout(() => resolve(undefined), STAGGER_MS)
      })
      const answer = await Promise.race([...trying.values(), turn])
      clearTimeout(timer)
      if (answer === undefined) continue
      trying.delete(answer.address)
      yield answer
    }
  } finally {
    finished.abort()
  }
}

/** Checks whether `address` accepts a TCP connection, which is closed immediately. Other kinds of address pass and are left to libp2p. */
function probe(address: Multiaddr, timeoutMs: number, signal: AbortSignal): Promise<ProbeResult> {
  const [network, transport] = address.getComponents()
  const family = { ip4: 4, ip6: 6, dns4: 4, dns6: 6, dns: 0 }[network?.name ?? '']
  if (family === undefined || transport?.name !== 'tcp') return Promise.resolve({ address })
  return new Promise(resolve => {
    const socket = connect({ host: network!.value!, port: Number(transport.value), family })
    const end = (error?: Error) => {
      clearTimeout(timer)
      signal.removeEventListener('abort', aborted)
      socket.destroy()
      resolve(error === undefined ? { address } : { address, error })
    }
    const aborted = () => end(signal.reason)
    const timer = setTimeout(() => end(new DOMException(`no answer within ${timeoutMs} ms`, 'TimeoutError')), timeoutMs)
    signal.addEventListener('abort', aborted, { once: true })
    socket.once('connect', () => end()).on('error', end)
    if (signal.aborted) aborted()
  })
}
