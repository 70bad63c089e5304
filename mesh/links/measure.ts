import { randomBytes } from 'node:crypto'
import { isIPv6 } from 'node:net'
import type { Mesh } from '../mesh-types.ts'
import { isLoopback } from '../own-addresses.ts'
import { interfaceMtu, routeMtu } from './mtu.ts'
import { ask, reasonOf } from './protocol.ts'
import { bandwidth, blackHoleMtu, dial, reach, roundTrip, SECRET_BYTES, stateOf, type Target } from './tcp-probe.ts'
import type { Measurement, PortState } from './types.ts'

const CLOCK_SAMPLES = 3
/** A bandwidth test lasts this many round trips, so that TCP leaves slow start, and stays within the two limits. */
const BANDWIDTH_ROUND_TRIPS = 24
const MIN_BANDWIDTH_MS = 400
const MAX_BANDWIDTH_MS = 4000
/** A test over the control connection stops growing once a message takes this long, because heartbeats wait behind it. */
const CONTROL_TRANSFER_MS = 150
const MIN_CONTROL_BYTES = 16 * 1024
const MAX_CONTROL_BYTES = 2 * 1024 * 1024
const ETHERNET_MTU = 1500

/** Measures the link from this node to a member. If a step fails, the result has the values of the earlier steps and an `error`. */
export async function measureLink(mesh: Mesh, peer: string, signal: AbortSignal): Promise<Measurement> {
  const result: Measurement = {}
  try {
    const endpoints = endpointsOf(mesh, peer)
    const connection = mesh.host.connection(peer)
    if (connection !== undefined) result.relayed = !connection.direct
    const nodePort = firstOpen(endpoints, endpoint => dial({ ...endpoint, signal })).then(({ state, opened = endpoints[0] }) => {
      if (opened !== undefined) result.nodePort = { port: opened.port, state }
    })
    try {
      Object.assign(result, await compareClocks(mesh, peer, signal))
      await probeGradientPorts(mesh, peer, [...new Set(endpoints.map(({ host }) => host))], result, signal)
    } finally {
      await nodePort
    }
    if (result.mbps === undefined && !result.dropsLargePackets) {
      result.mbps = await controlBandwidth(mesh, peer, result.roundTripMs ?? 0, signal)
      result.measuredOver = 'control'
    }
  } catch (error) {
    result.error = reasonOf(error)
  }
  return result
}

/** Returns the TCP addresses that a member announces, except for relays and for addresses that would lead back to this machine. */
function endpointsOf(mesh: Mesh, peer: string): { host: string; port: number }[] {
  const direct = (mesh.membership.member(peer)?.addresses ?? []).filter(address => !address.includes('/p2p-circuit'))
  const own = mesh.host.listening()
  const outward = direct.filter(address => !isLoopback(address))
  const connected = mesh.host.connection(peer)?.remoteAddr.toString() ?? ''
  const onThisMachine = isLoopback(connected) && !connected.includes('/p2p-circuit')
  return (onThisMachine ? direct : outward).flatMap(address => {
    const [bare, host, port] = /^\/(?:ip[46]|dns[46]?)\/([^/]+)\/tcp\/(\d+)/.exec(address) ?? []
    return bare === undefined || own.includes(bare) ? [] : [{ host: host as string, port: Number(port) }]
  })
}

/** Tries all candidates at once, and returns the first that works. */
async function firstOpen<Candidate, Value>(
  candidates: Candidate[],
  attempt: (candidate: Candidate) => Promise<Value>
): Promise<{ state: PortState; opened?: Candidate; value?: Value }> {
  try {
    return await Promise.any(candidates.map(async opened => ({ state: 'open' as const, opened, value: await attempt(opened) })))
  } catch (error) {
    return { state: (error as AggregateError).errors.map(stateOf).includes('refused') ? 'refused' : 'blocked' }
  }
}

/** As in NTP, the fastest exchange gives the offset, which is then wrong by at most half of its round trip. */
async function compareClocks(mesh: Mesh, peer: string, signal: AbortSignal): Promise<Measurement> {
  let best = { roundTripMs: Number.POSITIVE_INFINITY, clockOffsetMs: 0 }
  for (let i = 0; i < CLOCK_SAMPLES; i++) {
    const [sent, start] = [Date.now(), performance.now()]
    const { now } = await ask(mesh, peer, { type: 'time' }, { signal })
    const roundTripMs = performance.now() - start
    if (roundTripMs < best.roundTripMs) best = { roundTripMs, clockOffsetMs: Math.round(now - sent - roundTripMs / 2) }
  }
  return best
}

/** Has the peer listen where its trainers would, and adds what connections to those ports show to `result`. */
async function probeGradientPorts(mesh: Mesh, peer: string, hosts: string[], result: Measurement, signal: AbortSignal): Promise<void> {
  const secret = randomBytes(SECRET_BYTES)
  const { ports, bulkPorts } = await ask(mesh, peer, { type: 'listen', secret: secret.toString('hex') }, { signal })
  if (bulkPorts !== undefined) result.bulkPorts = bulkPorts
  const tests = await Promise.all(
    ports.map(async port => ({ port, ...(await firstOpen(hosts, host => reach({ host, port, secret, signal }))) }))
  )
  const found: Measurement = ports.length === 0 ? {} : { gradientPorts: tests.map(({ port, state }) => ({ port, state })) }
  const { port, value: ends } = tests.find(test => test.state === 'open') ?? {}
  if (port !== undefined && ends !== undefined) {
    await probePath({ host: ends.remote, port, secret, signal }, ends.local, found).catch(error => {
      found.error = reasonOf(error)
    })
  }
  const { mtu, interrupted } = await ask(mesh, peer, { type: 'close', secret: secret.toString('hex'), address: ends?.remote }, { signal })
  // Ports that were closed early would look blocked.
  if (interrupted) return
  // TCP never sends more than the receiver's interface takes.
  if (found.mtu !== undefined && mtu !== undefined) found.mtu = Math.min(found.mtu, mtu)
  Object.assign(result, found)
}

async function probePath(target: Target, localAddress: string, found: Measurement): Promise<void> {
  found.roundTripMs = await roundTrip(target)
  const own = await interfaceMtu(localAddress)
  const working = await blackHoleMtu(target, own ?? ETHERNET_MTU, isIPv6(target.host))
  found.dropsLargePackets = working !== undefined
  if (working !== undefined) {
    found.mtu = working
    return
  }
  const durationMs = Math.min(MAX_BANDWIDTH_MS, Math.max(MIN_BANDWIDTH_MS, Math.round(BANDWIDTH_ROUND_TRIPS * found.roundTripMs)))
  found.mbps = await bandwidth(target, durationMs)
  found.measuredOver = 'tcp'
  const mtu = (await routeMtu(target.host)) ?? own
  if (mtu !== undefined) found.mtu = mtu
}

/** Times ever larger requests, and returns the rate of the last one in Mbit/s. */
async function controlBandwidth(mesh: Mesh, peer: string, roundTripMs: number, signal: AbortSignal): Promise<number> {
  for (let filler = MIN_CONTROL_BYTES; ; filler *= 2) {
    const start = performance.now()
    await ask(mesh, peer, { type: 'time' }, { signal, filler })
    const elapsed = performance.now() - start
    const transferMs = Math.max(elapsed - roundTripMs, elapsed / 4)
    const isLongEnough = transferMs >= Math.max(CONTROL_TRANSFER_MS, 2 * roundTripMs)
    if (isLongEnough || filler >= MAX_CONTROL_BYTES) return (filler * 8) / transferMs / 1000
  }
}
