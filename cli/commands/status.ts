import type { Command } from 'commander'
import { DRAINING } from '../../common/index.ts'
import { bytes, plain, table, wrap } from '../../common/text/index.ts'
import type { DeviceStatus, MemberStatus, NodeStatus } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { atNode, nodeCommand } from '../options.ts'
import { hostOf } from '../terminal/hosts.ts'
import { activeJobLines, endedJobLines, readVerdicts } from '../terminal/job-overview.ts'

export function statusCommand(context: Context): Command {
  return nodeCommand('status', "show a node's view of the mesh: running jobs, members, devices, fabrics and trainers").action(
    async ({ node }) => {
      const { output, mesh } = context
      const { client } = await context.node(node)
      const status = await client.status()
      output.record({ type: 'status', ...status })
      if (output.json) return
      const sections = [
        activeJobLines(status, await readVerdicts(client, status), output.columns),
        nodeLines(status, output.columns),
        endedJobLines(status, `${mesh} jobs${atNode(node)}`, output.columns)
      ]
      output.lines(sections.filter(lines => lines.length > 0).flatMap((lines, i) => (i === 0 ? lines : ['', ...lines])))
    }
  )
}

function nodeLines(status: NodeStatus, columns: number): string[] {
  const { p50, p99, max } = status.eventLoopDelay
  const self = status.members.find(member => member.self)
  const summary = [
    `${status.node === 'node' ? 'the node' : `node ${plain(status.node)}`}${self === undefined ? '' : ` on ${hostOf(self)}`}, release ${plain(status.version)}`,
    `mesh ${status.mesh}`,
    // --peer does not need the id at the end of an address.
    ...status.addresses.map(address => `listening on ${plain(address.replace(/\/p2p\/\w+$/, ''))}`),
    `event loop delay (2 min): median ${p50.toFixed(1)} ms, p99 ${p99.toFixed(1)} ms, max ${max.toFixed(1)} ms`
  ]
  const notes = [
    ...(status.waiting ? ['this node is waiting for other members: it is connected to none'] : []),
    ...filledGpus(status.members),
    ...natNotes(status.members),
    ...releaseMix(status.members),
    ...pythonMix(status.members),
    ...(status.problems ?? []).map(problem => `warning: ${plain(problem)}`)
  ]
  const lines = [
    ...summary.flatMap(line => wrap(line, columns)),
    '',
    ...memberTable(status.members, columns),
    ...notes.flatMap(note => ['', ...wrap(note, columns)])
  ]
  if (status.trainers.length > 0) {
    const hasExchange = status.trainers.some(trainer => trainer.exchange !== undefined)
    const hasParts = status.trainers.some(trainer => trainer.part !== undefined)
    const rows = status.trainers.map(trainer => [
      plain(trainer.job),
      // The slot's name begins with the id of this node, which is omitted.
      plain(trainer.slot.slice(trainer.slot.lastIndexOf('/') + 1)),
      ...(hasParts ? [partOf(trainer)] : []),
      String(trainer.pid),
      plain(trainer.state),
      String(trainer.step),
      Object.entries(trainer.channels ?? {})
        .map(([kind, count]) => `${count} ${plain(kind)}`)
        .join(', ') || '-',
      ...(hasExchange ? [plain(trainer.exchange ?? '-')] : []),
      trainer.eventLoopDelay === undefined ? '-' : `${trainer.eventLoopDelay.p99.toFixed(1)} ms`
    ])
    const head = [
      'TRAINER OF',
      'SLOT',
      ...(hasParts ? ['PART'] : []),
      'PROCESS',
      'STATE',
      'STEP',
      'CHANNELS',
      ...(hasExchange ? ['EXCHANGE'] : []),
      'DELAY P99'
    ]
    lines.push('', ...table(head, rows, { columns, fold: ['DELAY P99', 'CHANNELS'] }))
  }
  if (status.spares?.length) lines.push('', ...spareTable(status.spares, columns))
  return lines
}

function spareTable(spares: NonNullable<NodeStatus['spares']>, columns: number): string[] {
  const rows = spares.map(({ script, device, owner, pid, state, memoryBytes, expiresInMs }) => [
    ...[script, device, owner ?? '-', String(pid), state].map(text => plain(text)),
    bytes(memoryBytes),
    `${Math.ceil(expiresInMs / 60_000)} min`
  ])
  return table(['SPARE FOR', 'SLOT', 'OWNER', 'PROCESS', 'STATE', 'MEMORY', 'EXPIRES IN'], rows, { columns, fold: ['PROCESS', 'OWNER'] })
}

/** Describes the part of a split model that a trainer holds, such as `stage 2/4 of replica 1`. */
function partOf({ part }: NodeStatus['trainers'][number]): string {
  if (part === undefined) return '-'
  const name = `${part.split === 'shard' ? 'shard' : 'stage'} ${part.index + 1}/${part.count}`
  return part.replica === undefined ? name : `${name} of replica ${part.replica + 1}`
}

function memberTable(members: MemberStatus[], columns: number): string[] {
  const rows = members.map(member => [
    hostOf(member),
    member.self ? `${stateOf(member)} (self)` : stateOf(member),
    plain(member.release ?? '-'),
    devices(member.devices),
    member.fabrics
      .map(fabric => plain(fabric.kind === fabric.device || fabric.kind === 'shm' ? fabric.kind : `${fabric.kind} ${fabric.device}`))
      .join(', ') || '-',
    Object.entries(member.labels)
      .filter(([key]) => key !== DRAINING || !hasStopped(member))
      .map(([key, value]) => plain(`${key}=${value}`))
      .join(' ') || '-'
  ])
  rows.sort(([a = ''], [b = '']) => a.localeCompare(b, 'en', { numeric: true }))
  return table(['HOST', 'STATE', 'RELEASE', 'DEVICES', 'FABRICS', 'LABELS'], rows, { columns, fold: ['LABELS', 'FABRICS', 'DEVICES'] })
}

function stateOf(member: MemberStatus): string {
  if (hasStopped(member)) return 'stopped'
  if (member.storageFault !== undefined) return 'cannot write'
  if (member.drain === undefined || member.state !== 'alive') return member.state
  return member.drain.waits.length === 0 ? 'drained' : 'draining'
}

/** Returns whether a member was shut down cleanly, as opposed to having failed. */
function hasStopped({ state, stopped, labels }: MemberStatus): boolean {
  return stopped ?? (state === 'dead' && labels[DRAINING] !== undefined)
}

function filledGpus(members: MemberStatus[]): string[] {
  const gpus = members
    .filter(isLive)
    .flatMap(member => member.devices.flatMap(({ id, filled }) => (filled ? `${plain(id)} on ${hostOf(member)}` : [])))
  return gpus.length === 0 ? [] : [`these GPUs take no jobs while other programs fill their memory: ${gpus.join(', ')}`]
}

/** Returns notes on the live members that are behind NAT, and on this node's links that run through a relay. */
function natNotes(members: MemberStatus[]): string[] {
  const name = (peer: string) => members.filter(member => member.peer === peer).map(hostOf)[0] ?? plain(peer)
  const live = members.filter(isLive)
  const behindNat = live.filter(member => member.behindNat).map(hostOf)
  const links = live.flatMap(member => (member.relay === undefined ? [] : [`${hostOf(member)} through ${name(member.relay)}`]))
  return [
    ...(behindNat.length === 0 ? [] : [`behind NAT: ${behindNat.sort().join(', ')}`]),
    ...(links.length === 0 ? [] : [`relayed links of this node: ${links.sort().join(', ')}`])
  ]
}

/** Returns a note if the running members do not all have the same release. */
function releaseMix(members: MemberStatus[]): string[] {
  const counts = new Map<string, number>()
  for (const { release } of members.filter(isLive)) {
    if (release !== undefined) counts.set(release, (counts.get(release) ?? 0) + 1)
  }
  if (counts.size < 2) return []
  const releases = [...counts].sort(([a], [b]) => b.localeCompare(a, 'en', { numeric: true }))
  const list = releases.map(([release, n]) => `${plain(release)} on ${n} ${n === 1 ? 'node' : 'nodes'}`).join(', ')
  return [`this mesh runs a mix of releases (${list}); a job runs only on the nodes whose release supports it`]
}

/** Returns a note if some of the running members run scripts, and others do not. */
function pythonMix(members: MemberStatus[]): string[] {
  const live = members.filter(isLive)
  const without = live.filter(member => member.python === false).map(hostOf)
  if (without.length === 0 || !live.some(member => member.python)) return []
  return [`these nodes neither run scripts nor vote for them, because they were started without --python: ${without.sort().join(', ')}`]
}

function isLive({ state }: MemberStatus): boolean {
  return state === 'alive' || state === 'suspect'
}

function devices(list: DeviceStatus[]): string {
  const texts = list.map(device => {
    const memory = device.memory === undefined ? '' : ` ${bytes(device.memory)}`
    const providers = device.providers.length === 0 ? ' (cannot train: see mesh doctor)' : ` (${device.providers.join(', ')})`
    return plain(`${device.kind} ${device.name}${memory}${providers}`)
  })
  // Identical devices are listed once, with a count.
  const counts = new Map<string, number>()
  for (const text of texts) counts.set(text, (counts.get(text) ?? 0) + 1)
  return [...counts].map(([text, n]) => (n === 1 ? text : `${n} × ${text}`)).join(', ') || '-'
}
