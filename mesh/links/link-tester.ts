import { setMaxListeners } from 'node:events'
import type { AddressInfo } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import { AbortedError, InvalidParametersError, OverloadedError } from '../../common/index.ts'
import { onlyIp } from '../bulk/addresses.ts'
import type { RequestContext } from '../control/index.ts'
import type { Mesh } from '../mesh-types.ts'
import { diagnose } from './diagnosis.ts'
import { measureLink } from './measure.ts'
import { interfaceMtu } from './mtu.ts'
import { ask, decodeRequest, encode, LINKS_PROTOCOL, type LinkReply, type LinkRequest, MEASURE_TIMEOUT_MS, reasonOf } from './protocol.ts'
import { listenForProbes } from './tcp-probe.ts'
import type { Link, LinkNode, LinkReport, MeasureLinksOptions } from './types.ts'

/** A node takes part in at most this many measurements at once in each role. One test of the mesh needs only one. */
const MAX_MEASUREMENTS = 8

type PortRange = readonly [number, number]

export interface LinkTesterInit {
  mesh: Mesh
  /** The ports of the trainers' endpoints and of their data connections, if the operator has restricted them. */
  bulkPorts?: { endpoints: PortRange; lanes: PortRange }
  /** Aborted when the node closes. */
  closed: AbortSignal
}

/** Tests the links between the members of a mesh, and does this node's part when another member tests them. */
export class LinkTester {
  readonly #init: LinkTesterInit
  /** Closes the probe listeners that were opened with a secret. */
  readonly #listeners = new Map<string, AbortController>()
  /** The latest diagnosis of each member that drops large packets. Such a member is evicted, so it cannot be probed. */
  readonly #blackHoles = new Map<string, string>()
  #measuring = 0

  constructor(init: LinkTesterInit) {
    this.#init = init
    const { mesh, bulkPorts, closed } = init
    const closeListeners = () => {
      for (const listener of this.#listeners.values()) listener.abort()
    }
    const subscriptions = [
      closeListeners,
      mesh.handle(LINKS_PROTOCOL, async (request, context) => encode(await this.#answer(decodeRequest(request), context))),
      mesh.onBlackHole(({ peer, message }) => this.#blackHoles.set(peer, message)),
      mesh.onMembers(() => {
        for (const peer of this.#blackHoles.keys()) if (mesh.membership.member(peer)?.state !== 'dead') this.#blackHoles.delete(peer)
      }),
      // A device is leased shortly before its trainer starts, and that trainer needs the ports.
      mesh.onCapabilities(({ peer, held = {} }) => {
        if (peer === mesh.peer && bulkPorts !== undefined && Object.keys(held).length > 0) closeListeners()
      })
    ]
    closed.addEventListener('abort', () => {
      for (const end of subscriptions) end()
    })
  }

  /** Measures both directions between pairs of members. Each node is in one pair at a time, so that its tests do not share its link. */
  async measure({ nodes: wanted, partners, signal }: MeasureLinksOptions = {}): Promise<LinkReport> {
    const { mesh } = this.#init
    if (wanted !== undefined && !Array.isArray(wanted)) throw new InvalidParametersError('nodes must be an array of peer ids')
    if (partners !== undefined && !(Number.isInteger(partners) && partners >= 1))
      throw new InvalidParametersError(`partners must be a whole number of at least 1, not ${JSON.stringify(partners)}`)
    const peers = wanted ?? mesh.members().flatMap(member => (member.state === 'left' ? [] : [member.peer]))
    const nodes = await Promise.all([...new Set(peers)].map(peer => this.#greet(peer, signal)))
    nodes.sort((a, b) => a.host.localeCompare(b.host, 'en', { numeric: true }))
    const links: Link[] = []
    const test = async (from: LinkNode, to: LinkNode) => {
      const request = { type: 'measure', peer: to.peer } as const
      const measurement = await ask(mesh, from.peer, request, { signal }).catch(error => ({ error: reasonOf(error) }))
      if (measurement.error !== undefined) measurement.error = mesh.withHostNames(measurement.error)
      links.push({ from: from.peer, to: to.peer, ...measurement })
    }
    for (const round of roundRobin(nodes.filter(node => node.state !== 'unreachable')).slice(0, partners)) {
      await Promise.all(round.map(([a, b]) => test(a, b).then(() => test(b, a))))
    }
    if (signal?.aborted) throw new AbortedError('the test of the links was cancelled')
    const order = new Map(nodes.map((node, i) => [node.peer, i]))
    const position = (link: Link) => (order.get(link.from) ?? 0) * nodes.length + (order.get(link.to) ?? 0)
    links.sort((a, b) => position(a) - position(b))
    return { nodes, links, problems: diagnose(nodes, links, mesh.problems()) }
  }

  async #greet(peer: string, signal?: AbortSignal): Promise<LinkNode> {
    const { mesh } = this.#init
    const member = mesh.membership.member(peer)
    if (member === undefined) throw new InvalidParametersError(`${JSON.stringify(peer)} is not the peer id of a member; see mesh status`)
    const node = { peer, host: mesh.hostName(peer), ...(mesh.capabilities(peer)?.relays?.length ? { behindNat: true as const } : {}) }
    if (member.state === 'dead') return { ...node, state: 'unreachable', error: this.#blackHoles.get(peer) ?? 'it is considered dead' }
    try {
      await ask(mesh, peer, { type: 'time' }, { signal })
      return { ...node, state: 'ready' }
    } catch (error) {
      return { ...node, state: 'unreachable', error: this.#blackHoles.get(peer) ?? mesh.withHostNames(reasonOf(error)) }
    }
  }

  async #answer(request: LinkRequest, { signal }: RequestContext): Promise<LinkReply<LinkRequest['type']>> {
    switch (request.type) {
      case 'time':
        return { now: Date.now() }
      case 'listen':
        return await this.#listen(request.secret)
      case 'close': {
        const listener = this.#listeners.get(request.secret)
        listener?.abort()
        return { interrupted: listener === undefined, mtu: await interfaceMtu(request.address ?? '') }
      }
      case 'measure': {
        if (this.#measuring >= MAX_MEASUREMENTS) throw overloaded()
        const ending = AbortSignal.any([signal, this.#init.closed, AbortSignal.timeout(MEASURE_TIMEOUT_MS)])
        setMaxListeners(0, ending)
        this.#measuring++
        return await measureLink(this.#init.mesh, request.peer, ending).finally(() => this.#measuring--)
      }
    }
  }

  /** Listens on the ports that the next trainer would take and on the last port of the range, or on any port if there is no range. */
  async #listen(secret: string): Promise<LinkReply<'listen'>> {
    const { mesh, bulkPorts } = this.#init
    if (this.#listeners.size >= MAX_MEASUREMENTS || this.#listeners.has(secret)) throw overloaded()
    const listener = new AbortController()
    const { signal } = listener
    setMaxListeners(0, signal)
    const timer = setTimeout(() => listener.abort(), MEASURE_TIMEOUT_MS)
    this.#listeners.set(secret, listener)
    signal.addEventListener('abort', () => {
      clearTimeout(timer)
      this.#listeners.delete(secret)
    })
    const host = onlyIp(mesh.host.listening().map(address => multiaddr(address)))
    const last = bulkPorts?.endpoints[1] ?? 0
    const ports: number[] = []
    for (const [first] of [...(bulkPorts === undefined ? [] : [bulkPorts.endpoints, bulkPorts.lanes]), [last]]) {
      for (let port = first; port <= last && !signal.aborted; port++) {
        try {
          const server = await listenForProbes({ host, port, secret: Buffer.from(secret, 'hex'), signal })
          ports.push((server.address() as AddressInfo).port)
          break
        } catch (error) {
          if (signal.aborted || (error as NodeJS.ErrnoException).code === 'EADDRINUSE') continue
          listener.abort()
          throw new InvalidParametersError(`cannot listen on port ${port} for gradients: ${reasonOf(error)}`)
        }
      }
    }
    return { ports, ...(bulkPorts && { bulkPorts: [...bulkPorts.endpoints] }) }
  }
}

function overloaded(): OverloadedError {
  return new OverloadedError('this node is busy with other tests of its links; try again when they have ended')
}

/** Arranges all pairs of items in rounds in which no item occurs twice, by the circle method of tournaments. */
export function roundRobin<T>(items: readonly T[]): [T, T][][] {
  const circle: (T | undefined)[] = items.length % 2 === 0 ? [...items] : [...items, undefined]
  const rounds: [T, T][][] = []
  while (rounds.length < circle.length - 1) {
    const pairs = circle.slice(0, circle.length / 2).map((item, i) => [item, circle.at(-1 - i)])
    rounds.push(pairs.filter((pair): pair is [T, T] => !pair.includes(undefined)))
    circle.splice(1, 0, circle.pop())
  }
  return rounds
}
