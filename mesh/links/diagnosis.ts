import type { Link, LinkNode, LinkProblem } from './types.ts'

/** A smaller offset is harmless. Admission refuses a node only at 10 minutes, but logs and time slices are off long before that. */
const MAX_CLOCK_OFFSET_MS = 2000
/** A message names at most this many hosts. */
const MAX_NAMED_HOSTS = 4

/**
 * Turns measurements into problems that name what to change. A fault of one node is reported once, however many peers see it.
 *
 * @param refusals - the problems of nodes that no link shows, such as the reason for which one cannot join at all
 */
export function diagnose(nodes: readonly LinkNode[], links: readonly Link[], refusals: readonly string[] = []): LinkProblem[] {
  const hosts = new Map(nodes.map(node => [node.peer, node.host]))
  const byEnds = new Map(links.map(link => [`${link.from} ${link.to}`, link]))
  const behindNat = new Set(nodes.flatMap(node => (node.behindNat ? [node.peer] : [])))
  const view: View = {
    names(peers) {
      const others = peers.length > MAX_NAMED_HOSTS ? ` and ${peers.length - MAX_NAMED_HOSTS} more` : ''
      const named = peers.slice(0, MAX_NAMED_HOSTS).map(peer => hosts.get(peer))
      return named.join(', ') + others
    },
    hasRelay: link =>
      link.relayed === true ||
      behindNat.has(link.from) ||
      behindNat.has(link.to) ||
      [link, view.reverse(link)].some(way => way?.nodePort?.state === 'open'),
    reverse: link => byEnds.get(`${link.to} ${link.from}`)
  }
  const incoming = Map.groupBy(links, link => link.to)
  return [
    ...refusals.map((message): LinkProblem => ({ check: 'member', standing: 'broken', message })),
    ...nodes.flatMap(memberProblems),
    ...nodes.flatMap(node =>
      [failures, nodePort, gradientPorts, relays, largePackets].flatMap(check => check(node, incoming.get(node.peer) ?? [], view) ?? [])
    ),
    ...clockProblems(nodes, incoming)
  ]
}

interface View {
  names(peers: string[]): string
  /** Whether gradients fall back to a relay if the link has no direct path. */
  hasRelay(link: Link): boolean
  reverse(link: Link): Link | undefined
}

const sources = (links: Link[]): string[] => links.map(link => link.from)
const closedPorts = (link: Link): number[] => (link.gradientPorts ?? []).flatMap(({ port, state }) => (state === 'open' ? [] : [port]))
const nodePortClosed = (link: Link): boolean => (link.nodePort?.state ?? 'open') !== 'open'
/** The first port is the one on which the next trainer would accept its peers. */
const cannotDialTrainers = (link?: Link): boolean => (link?.gradientPorts?.[0]?.state ?? 'open') !== 'open'

function memberProblems({ host, state, error }: LinkNode): LinkProblem[] {
  if (state === 'ready') return []
  const mend = 'check its node, its --listen port and its MTU; if it is gone for good, remove it with mesh revoke'
  return [{ check: 'member', standing: 'broken', message: `${host} was not tested: ${error}`, mend }]
}

function failures({ host }: LinkNode, incoming: Link[], { names }: View): LinkProblem | undefined {
  const failed = incoming.filter(link => link.error !== undefined)
  if (failed.length === 0) return undefined
  return { check: 'link', standing: 'broken', message: `the test from ${names(sources(failed))} to ${host} failed: ${failed[0]?.error}` }
}

function nodePort({ host, behindNat }: LinkNode, incoming: Link[], { names }: View): LinkProblem | undefined {
  const closed = incoming.filter(nodePortClosed)
  const port = closed[0]?.nodePort?.port
  if (port === undefined) return undefined
  if (behindNat) {
    return {
      check: 'node port',
      standing: 'lacks',
      message: `${host} is behind NAT, so it dials out or uses a relay`,
      mend: 'nothing is required; for direct links, forward the ports of --listen and --bulk-ports on its router and pass --announce'
    }
  }
  return {
    check: 'node port',
    standing: 'lacks',
    message: `${names(sources(closed))} cannot connect to port ${port} of ${host}, so that node has to dial out or use a relay`,
    mend: `allow inbound TCP port ${port} on ${host}; behind NAT, forward the port and pass --announce /ip4/PUBLIC-ADDRESS/tcp/${port}`
  }
}

function gradientPorts({ host, behindNat }: LinkNode, incoming: Link[], { names, reverse, hasRelay }: View): LinkProblem | undefined {
  const closed = incoming.filter(link => closedPorts(link).length > 0)
  if (closed.length === 0) {
    if (!incoming.some(link => link.bulkPorts !== undefined && link.gradientPorts === undefined && link.error === undefined))
      return undefined
    const message = `the gradient ports of ${host} were not tested, because they are in use`
    return { check: 'gradient ports', standing: 'lacks', message, mend: 'run the test again when no job runs there' }
  }
  // The node port's problem describes a node that nobody can dial.
  if (behindNat && closed.every(nodePortClosed)) return undefined
  const range = closed[0]?.bulkPorts?.join('-')
  const tested = [...new Set(closed.flatMap(closedPorts))].sort((a, b) => a - b)
  const ports = range === undefined ? 'the random ports' : `port${tested.length > 1 ? 's' : ''} ${tested.join(', ')}`
  const cutOff = closed.filter(link => cannotDialTrainers(link) && cannotDialTrainers(reverse(link)))
  const effect =
    cutOff.length > 0
      ? `. The other direction is closed too for ${names(sources(cutOff))}, so gradients have no direct path`
      : ', so gradients depend on the ports and directions that are open, which may be slower'
  const open =
    range === undefined
      ? `restart the node on ${host} with --bulk-ports FIRST-LAST, two ports per device, and allow inbound TCP on them`
      : `allow inbound TCP ports ${range} (--bulk-ports) on ${host}, and forward them on its router if it has one`
  return {
    check: 'gradient ports',
    standing: cutOff.every(hasRelay) ? 'lacks' : 'broken',
    message: `${names(sources(closed))} cannot connect to ${ports} on which trainers of ${host} listen${effect}`,
    mend: cutOff.every(hasRelay)
      ? `training works without these ports; for full speed, ${open}`
      : `${open}; or restart that node with --behind-nat to use a relay`
  }
}

function relays({ host, peer }: LinkNode, incoming: Link[], { names, reverse }: View): LinkProblem | undefined {
  const relayed = incoming.filter(link => link.relayed && (link.from > peer || !reverse(link)?.relayed))
  if (relayed.length === 0) return undefined
  const message = `${host} reaches ${names(sources(relayed))} through a relay, which adds delay and limits the bandwidth`
  return { check: 'relay', standing: 'lacks', message, mend: 'open the node port and the gradient ports at either end' }
}

function largePackets({ host }: LinkNode, incoming: Link[], { names }: View): LinkProblem | undefined {
  const dropping = incoming.filter(link => link.dropsLargePackets)
  if (dropping.length === 0) return undefined
  const mtu = Math.min(...dropping.flatMap(link => link.mtu ?? []))
  return {
    check: 'mtu',
    standing: 'broken',
    message: `packets of ${mtu} bytes from ${names(sources(dropping))} reach ${host}, but larger ones are dropped, so transfers hang`,
    mend: `run ip link set dev INTERFACE mtu ${mtu} on ${host}, or let ICMP "fragmentation needed" messages through on the path`
  }
}

/** Blames the nodes that disagree with most of their peers. With two nodes, that is both. */
function clockProblems(nodes: readonly LinkNode[], incoming: ReadonlyMap<string, Link[]>): LinkProblem[] {
  return nodes.flatMap(({ peer, host }): LinkProblem[] => {
    const compared = (incoming.get(peer) ?? []).filter(link => link.clockOffsetMs !== undefined)
    const off = compared.filter(({ clockOffsetMs = 0, roundTripMs = 0 }) => Math.abs(clockOffsetMs) > MAX_CLOCK_OFFSET_MS + roundTripMs)
    if (2 * off.length <= compared.length) return []
    const offset = off[0]?.clockOffsetMs ?? 0
    const message = `the clock of ${host} is ${(Math.abs(offset) / 1000).toFixed(1)} s ${offset > 0 ? 'ahead of' : 'behind'} its peers`
    return [{ check: 'clock', standing: 'lacks', message, mend: `turn on time synchronization on ${host}: timedatectl set-ntp true` }]
  })
}
