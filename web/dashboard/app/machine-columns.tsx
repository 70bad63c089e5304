// The columns that show how busy each node's machine is.
import type { VNode } from 'preact'
import type { MachineUse, MemberStatus, NodeUse } from '../../api-types.ts'
import { bitRate, bytes, number } from './format.ts'
import type { Column } from './table.tsx'

/** Memory or a disk that is fuller than this is highlighted. */
const NEARLY_FULL = 0.9

const wholePercent = (share: number): string => `${Math.round(100 * share)}%`
const shareOf = (space?: MachineUse['memory']): number | undefined => space && space.usedBytes / space.totalBytes

function Gauge({ share, text, warns }: { share: number; text: string; warns?: boolean }): VNode {
  return (
    <span class={`gauge ${warns && share > NEARLY_FULL ? 'bad' : 'active'}`} style={{ '--share': wholePercent(share) }}>
      {text}
    </span>
  )
}

function Space({ usedBytes, totalBytes }: MachineUse['memory']): VNode {
  return <Gauge share={usedBytes / totalBytes} text={`${bytes(usedBytes)} of ${bytes(totalBytes)}`} warns />
}

function Gpu({ id, utilization, memoryBytes, totalBytes }: MachineUse['gpus'][number] & { totalBytes?: number }): VNode {
  return (
    <div class="gpu">
      <small>{id}</small>
      {utilization === undefined ? '– ' : <Gauge share={utilization} text={wholePercent(utilization)} />}
      {memoryBytes === undefined || !totalBytes ? bytes(memoryBytes) : <Space usedBytes={memoryBytes} totalBytes={totalBytes} />}
    </div>
  )
}

export function machineColumns(nodes: Map<string, NodeUse>): (Column<MemberStatus> | false)[] {
  const column = (
    title: string,
    sort: (use: MachineUse) => number | undefined,
    cell: (use: MachineUse, member: MemberStatus) => VNode | VNode[] | undefined
  ): Column<MemberStatus> => ({
    title,
    sort: ({ peer }) => {
      const use = nodes.get(peer)?.use
      return use && sort(use)
    },
    cell: member => {
      const use = nodes.get(member.peer)?.use
      return (use && cell(use, member)) ?? '–'
    }
  })
  const cpu = column(
    'CPU',
    ({ cpu }) => cpu?.utilization,
    ({ cpu }) =>
      cpu && (
        <Gauge
          share={cpu.utilization}
          text={`${wholePercent(cpu.utilization)} of ${number(cpu.cores)} core${cpu.cores === 1 ? '' : 's'}`}
        />
      )
  )
  const gpus = column(
    'GPUs',
    ({ gpus }) => (gpus.length === 0 ? undefined : gpus.reduce((sum, gpu) => sum + (gpu.utilization ?? 0), 0) / gpus.length),
    ({ gpus }, { devices }) =>
      gpus.length === 0
        ? undefined
        : gpus.map(gpu => <Gpu key={gpu.id} {...gpu} totalBytes={devices.find(({ id }) => id === gpu.id)?.memory} />)
  )
  const memory = column(
    'Memory',
    ({ memory }) => shareOf(memory),
    ({ memory }) => <Space {...memory} />
  )
  const disk = column(
    'Disk',
    ({ disk }) => shareOf(disk),
    ({ disk }) => disk && <Space {...disk} />
  )
  const network = column(
    'Network',
    ({ network }) => network && network.receivedBytesPerSecond + network.sentBytesPerSecond,
    ({ network }) =>
      network && (
        <div class="traffic">
          <small>in</small> <span>{bitRate(network.receivedBytesPerSecond)}</span>
          <small>out</small> <span>{bitRate(network.sentBytesPerSecond)}</span>
        </div>
      )
  )
  return [cpu, [...nodes.values()].some(({ use }) => use?.gpus.length) && gpus, memory, disk, network]
}
