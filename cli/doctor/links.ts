import { bitRate, milliseconds, plain, table } from '../../common/text/index.ts'
import type { Link, LinkReport } from '../../node/service-types.ts'

/** Formats the links of `mesh doctor --mesh` as a table, with one row per direction. */
export function linkLines({ nodes, links }: LinkReport, columns: number): string[] {
  if (links.length === 0) return []
  const hosts = new Map(nodes.map(node => [node.peer, plain(node.host)]))
  const cell = <T>(value: T | undefined, format: (value: T) => string) => (value === undefined ? '-' : format(value))
  const rows = links.map(link => [
    hosts.get(link.from) ?? link.from,
    hosts.get(link.to) ?? link.to,
    cell(link.relayed, relayed => (relayed ? 'relayed' : 'direct')),
    cell(link.nodePort, ({ state }) => state),
    cell(link.gradientPorts, stateOfAll),
    cell(link.roundTripMs, milliseconds),
    cell(link.mbps, mbps => `${bitRate(mbps)}${link.measuredOver === 'control' ? '*' : ''}`),
    cell(link.mtu, mtu => `${mtu}${link.dropsLargePackets ? '!' : ''}`),
    cell(link.clockOffsetMs, ms => `${ms > 0 ? '+' : ''}${ms} ms`)
  ])
  const head = ['FROM', 'TO', 'PATH', 'NODE PORT', 'GRADIENT PORTS', 'ROUND TRIP', 'BANDWIDTH', 'MTU', 'CLOCK']
  return [
    ...table(head, rows, { columns, fold: ['CLOCK', 'PATH', 'MTU', 'NODE PORT', 'GRADIENT PORTS'] }),
    ...(links.some(link => link.measuredOver === 'control') ? ['* measured over the control connection; the link may be faster'] : []),
    ...(links.some(link => link.dropsLargePackets) ? ['! larger packets are dropped'] : []),
    ''
  ]
}

function stateOfAll(ports: NonNullable<Link['gradientPorts']>): string {
  const closed = ports.filter(({ state }) => state !== 'open')
  return closed[0] === undefined ? 'open' : `${closed.length < ports.length ? 'partly ' : ''}${closed[0].state}`
}
