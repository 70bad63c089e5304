// Sends and receives libp2p's mDNS packets (https://github.com/libp2p/specs/blob/master/discovery/mdns.md). libp2p's own service withholds
// public addresses, and sends only over IPv4 on the default interface.
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { BlockList } from 'node:net'
import { networkInterfaces } from 'node:os'
import { type PeerDiscovery, type PeerDiscoveryEvents, type PeerInfo, TypedEventEmitter } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { isPrivate } from '@libp2p/utils'
import { CODE_P2P, type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import dns, { type Answer, type Packet } from 'dns-packet'
import pLimit from 'p-limit'

/** All meshes share this name, so that a new node can be told that there is a mesh on its network. */
const SERVICE = '_gradmesh._udp.local'
const PORT = 5353
const GROUPS = { udp4: '224.0.0.251', udp6: 'ff02::fb' }
const ADDRESS_KEY = 'dnsaddr='
const MAX_TEXT_BYTES = 255
const TTL_SECONDS = 120
const JOIN_INTERVAL_MS = 5000

type Family = keyof typeof GROUPS

/** The addresses of one family on one interface. */
interface Link {
  name: string
  family: Family
  /** Names the interface to a socket. */
  selector: string
  subnets: BlockList
}

export interface MdnsInit {
  peer: string
  /** Returns the addresses that the node announces, each with its peer id. */
  addresses(): Multiaddr[]
  /** Called for each query on the network, including this node's own. */
  onQuery(): void
}

/** Answers queries on every interface, and emits `peer` for each answer of another node. libp2p starts and stops it. */
export class Mdns extends TypedEventEmitter<PeerDiscoveryEvents> implements PeerDiscovery {
  readonly #init: MdnsInit
  readonly #sockets = new Map<Family, Socket>()
  /** A socket has one outgoing interface at a time. */
  readonly #inTurn = pLimit(1)
  /** The packets that wait for their turn. A flood of queries adds at most one for each link. */
  readonly #queued = new Set<string>()
  #timer: NodeJS.Timeout | undefined

  constructor(init: MdnsInit) {
    super()
    this.#init = init
  }

  async start(): Promise<void> {
    await Promise.all([this.#listen('udp4'), this.#listen('udp6')])
    this.#joinGroups()
    this.#timer = setInterval(() => this.#joinGroups(), JOIN_INTERVAL_MS).unref()
    this.query()
  }

  stop(): void {
    clearInterval(this.#timer)
    for (const socket of this.#sockets.values()) socket.close()
    this.#sockets.clear()
  }

  /** Asks on each interface. It uses IPv6 only on one without IPv4, because most nodes would otherwise answer twice. */
  query(): void {
    for (const [link] of Map.groupBy(findLinks(), ({ name }) => name).values()) {
      this.#send(link!, { type: 'query', questions: [{ name: SERVICE, type: 'PTR' }] })
    }
  }

  async #listen(family: Family): Promise<void> {
    const socket = createSocket({ type: family, reuseAddr: true, ipv6Only: family === 'udp6' })
    socket.on('error', () => {}).on('message', (bytes, { address }) => this.#receive(bytes, family, address))
    try {
      await Promise.all([once(socket, 'listening'), socket.bind(PORT)])
      socket.setMulticastTTL(255)
      this.#sockets.set(family, socket)
    } catch {
      // The machine has no IPv6, or another program does not share the port.
      socket.close()
    }
  }

  #joinGroups(): void {
    for (const { family, selector } of findLinks()) {
      try {
        this.#sockets.get(family)?.addMembership(GROUPS[family], selector)
      } catch {
        // The socket is a member already, or the interface has no multicast.
      }
    }
  }

  #receive(bytes: Buffer, family: Family, sender: string): void {
    const message = parse(bytes)
    if (message === 'query') {
      this.#init.onQuery()
      const links = findLinks().filter(link => link.family === family)
      const near = links.filter(link => isOn(link, sender))
      // One network can carry several subnets, so the sender may be in none of this machine's.
      for (const link of near.length > 0 ? near : links) this.#answer(link)
    } else if (message !== undefined && message.id.toString() !== this.#init.peer) this.safeDispatchEvent('peer', { detail: message })
  }

  /** Every link gets the same addresses, so that the node does not seem to move. Its own come first. */
  #answer(link: Link): void {
    const own = Object.values(networkInterfaces()).flatMap(entries => entries?.map(({ address }) => address) ?? [])
    const name = `${this.#init.peer}.${SERVICE}`
    const records = this.#init
      .addresses()
      .filter(address => isPrivate(address) || own.includes(hostOf(address)))
      .sort((a, b) => Number(isOn(link, hostOf(b))) - Number(isOn(link, hostOf(a))))
      .map(address => ADDRESS_KEY + address.toString())
      .filter(data => data.length <= MAX_TEXT_BYTES)
      .map((data): Answer => ({ name, type: 'TXT', ttl: TTL_SECONDS, data }))
    const pointer: Answer = { name: SERVICE, type: 'PTR', ttl: TTL_SECONDS, data: name }
    if (records.length > 0) this.#send(link, { type: 'response', flags: dns.AUTHORITATIVE_ANSWER, answers: [pointer, ...records] })
  }

  /** A failure counts as a lost packet, which the next query makes up for. */
  #send({ family, selector }: Link, packet: Packet): void {
    const key = `${packet.type} ${selector}`
    if (this.#queued.has(key)) return
    this.#queued.add(key)
    this.#inTurn(async () => {
      this.#queued.delete(key)
      const socket = this.#sockets.get(family)
      if (socket === undefined) return
      socket.setMulticastInterface(selector)
      await new Promise(resolve => socket.send(dns.encode(packet), PORT, GROUPS[family], resolve))
    }).catch(() => {})
  }
}

/** Lists IPv4 first. No node listens on a link-local IPv6 address, which is all that the host's end of a container's interface has. */
function findLinks(): Link[] {
  const links = Object.entries(networkInterfaces()).flatMap(([name, entries = []]) =>
    (['udp4', 'udp6'] as const).flatMap(family => {
      const own = entries.filter(entry => !entry.scopeid && (entry.family === 'IPv4') === (family === 'udp4'))
      if (own.length === 0) return []
      const subnets = new BlockList()
      for (const { address, cidr } of own) if (cidr !== null) subnets.addSubnet(address, Number(cidr.split('/')[1]), typeOf(address))
      return { name, family, subnets, selector: family === 'udp4' ? own[0]!.address : `::%${name}`, isLoopback: own[0]!.internal }
    })
  )
  return links.every(link => link.isLoopback) ? links : links.filter(link => !link.isLoopback)
}

/** @param ip - a link-local IPv6 address ends with the name of its interface */
function isOn({ name, subnets }: Link, ip: string): boolean {
  return ip.endsWith(`%${name}`) || subnets.check(ip, typeOf(ip))
}

function typeOf(ip: string): 'ipv4' | 'ipv6' {
  return ip.includes(':') ? 'ipv6' : 'ipv4'
}

function hostOf(address: Multiaddr): string {
  return address.getComponents()[0]?.value ?? ''
}

/** Returns undefined for a packet that is malformed, or that concerns another service. */
function parse(bytes: Buffer): 'query' | PeerInfo | undefined {
  try {
    const { type, questions = [], answers = [] } = dns.decode(bytes)
    if (type === 'query') return questions.some(({ name }) => name === SERVICE) ? 'query' : undefined
    const texts = answers.flatMap(record =>
      record.type === 'TXT' && record.name.endsWith(SERVICE) ? [record.data].flat().map(String) : []
    )
    const addresses = texts.filter(text => text.startsWith(ADDRESS_KEY)).map(text => multiaddr(text.slice(ADDRESS_KEY.length)))
    const peer = addresses[0]?.getComponents().findLast(({ code }) => code === CODE_P2P)?.value
    if (peer === undefined) return undefined
    return { id: peerIdFromString(peer), multiaddrs: addresses.map(address => address.decapsulateCode(CODE_P2P)) }
  } catch {
    return undefined
  }
}
