// Shows the nodes of the mesh, their devices and health, and the links between the trainers on them.
import type { VNode } from 'preact'
import type { JobStatus, Link, MemberStatus, NodeStatus, NodeUse } from '../../api-types.ts'
import { usePoll } from './client.ts'
import { Badge, Card, colorOf, Empty, Loaded, matches, Notice, Search, Stats, Swatch, toneOf } from './components.tsx'
import { bytes, count, type HostName, isFinished, jobName, milliseconds, shortId, transportName } from './format.ts'
import { machineColumns } from './machine-columns.tsx'
import { Legend } from './metric-charts.tsx'
import { link, setQuery } from './route.ts'
import { numberColumn, Table, textColumn } from './table.tsx'

const TRANSPORTS = ['stream', 'rdma', 'shm']
/** A node sets this label when it shuts down cleanly. */
const STOPPING_LABEL = 'gradmesh.draining'
const MAX_LABELLED_NODES = 16

function transportColor(transport: string): string {
  return colorOf(TRANSPORTS.includes(transport) ? TRANSPORTS.indexOf(transport) : TRANSPORTS.length)
}

/** Counts equal texts, as in `2 × TCP, 1 × RDMA`. */
function tally(texts: string[]): string {
  return [...Map.groupBy(texts, text => text)].map(([text, all]) => `${all.length} × ${text}`).join(', ')
}

function devicesOf({ devices }: MemberStatus): string {
  return tally(devices.map(({ name, memory, kind }) => (kind === 'gpu' && memory !== undefined ? `${name} (${bytes(memory)})` : name)))
}

function labelsOf({ labels }: MemberStatus): string {
  return Object.entries(labels)
    .filter(([name]) => name !== STOPPING_LABEL)
    .map(([name, value]) => `${name}=${value}`)
    .join(' ')
}

/** Returns the state that `mesh status` shows. */
function healthOf({ state, stopped, labels, storageFault, drain }: MemberStatus): string {
  if (stopped || (state === 'dead' && labels[STOPPING_LABEL] !== undefined)) return 'stopped'
  if (storageFault !== undefined) return 'cannot write'
  if (drain === undefined || state !== 'alive') return state
  return drain.waits.length === 0 ? 'drained' : 'draining'
}

function notesOn({ state, storageFault, drain, devices }: MemberStatus, use?: NodeUse): string {
  const filled = devices.filter(({ filled }) => filled && state === 'alive').map(({ id }) => `another program has filled ${id}`)
  const drained = drain === undefined || state === 'left' ? [] : ['it takes no jobs until you run mesh drain with --undo', ...drain.waits]
  return [storageFault, ...drained, ...filled, use?.problem].filter(Boolean).join('; ')
}

interface Props {
  status: NodeStatus
  jobs: JobStatus[]
  query: URLSearchParams
  hostName: HostName
}

export function MeshPage({ status, jobs, query, hostName }: Props): VNode {
  const links = usePoll<Link[]>('links', { everyMs: 3000 })
  const resources = usePoll<NodeUse[]>('resources', { everyMs: 2000 })
  const uses = new Map(resources.error ? [] : resources.value?.map(node => [node.peer, node]))
  const search = query.get('search') ?? ''
  const selected = query.get('node') ?? undefined
  const members = status.members.toSorted(
    (a, b) => hostName(a.peer).localeCompare(hostName(b.peer), 'en', { numeric: true }) || a.peer.localeCompare(b.peer)
  )
  const alive = members.filter(({ state }) => state === 'alive')
  const devices = alive.flatMap(member => member.devices)
  const active = jobs.filter(job => !isFinished(job) && job.state !== 'waiting')
  const names = new Map(jobs.map(job => [job.job, jobName(job)]))
  const jobLink = (job: string): VNode => (
    <a key={job} class="spaced" href={link(['jobs', job])}>
      {names.get(job) ?? job}
    </a>
  )
  const busy = (member: MemberStatus): number => member.devices.filter(({ free }) => free === false).length
  const troubled = ({ state, storageFault }: MemberStatus): number =>
    Number(state === 'dead' || state === 'suspect' || storageFault !== undefined)
  const found = members.filter(member =>
    matches(search, hostName(member.peer), member.peer, member.node, healthOf(member), devicesOf(member), labelsOf(member))
  )
  const transports = [...new Set(links.value?.map(({ transport }) => transport))].sort()

  return (
    <>
      <div class="heading">
        <div>
          <h1>Mesh</h1>
          <small>
            {shortId(status.mesh)} · as seen by {hostName(status.peer)}
          </small>
        </div>
      </div>
      {status.waiting && <Notice>This node expects other members but is connected to none.</Notice>}
      {status.problems?.map(problem => (
        <Notice key={problem}>{problem}</Notice>
      ))}
      {resources.error && !resources.error.disconnected && <Notice>The use of the machines is unknown: {resources.error.message}</Notice>}
      <Stats
        items={[
          ['Nodes alive', count(alive.length), `of ${count(members.filter(({ state }) => state !== 'left').length)}`],
          ['Devices in use', count(devices.filter(({ free }) => free === false).length), `of ${count(devices.length)}`],
          ['GPUs', count(devices.filter(({ kind }) => kind === 'gpu').length)],
          ['Running jobs', count(active.length)],
          ['Queued jobs', count(jobs.filter(({ state }) => state === 'waiting').length)],
          ['Event loop delay', milliseconds(status.eventLoopDelay.p99), 'p99']
        ]}
      />
      <Card
        title="Nodes"
        aside={
          <span class="end">
            <Search label="Filter nodes" value={search} />
          </span>
        }
      >
        <Table<MemberStatus>
          rows={found.toSorted((a, b) => troubled(b) - troubled(a))}
          rowKey={({ peer }) => peer}
          note={member => notesOn(member, uses.get(member.peer))}
          columns={[
            {
              title: 'Host',
              class: 'name',
              sort: ({ peer }) => hostName(peer),
              cell: ({ peer, self, node, release, addresses }) => (
                <>
                  <a href={link(['mesh'], { node: peer })} title={[peer, ...addresses].join('\n')}>
                    {hostName(peer)}
                  </a>
                  <small>{[node !== 'node' && node, release, self && 'this node'].filter(Boolean).join(' · ')}</small>
                </>
              )
            },
            { title: 'Health', sort: healthOf, cell: member => <Badge state={healthOf(member)} /> },
            {
              title: 'In use',
              sort: busy,
              cell: member =>
                member.state === 'alive' && (
                  <span class="slots" role="img" aria-label={`${busy(member)} of ${member.devices.length} devices are in use`}>
                    {member.devices.map(({ id, name, free, filled }) => (
                      <span
                        key={id}
                        title={`${id}: ${name}${filled ? ', filled by another program' : ''}`}
                        class={free === false ? 'used' : undefined}
                      />
                    ))}
                  </span>
                )
            },
            ...machineColumns(uses),
            {
              title: 'Jobs',
              class: 'minor wraps',
              cell: ({ peer }) => active.filter(job => job.members.some(member => member.peer === peer)).map(({ job }) => jobLink(job))
            },
            { ...textColumn('Devices', devicesOf, 'minor wide'), rank: 0 },
            members.some(labelsOf) && { ...textColumn('Labels', labelsOf, 'minor code wide'), rank: 1 },
            {
              ...textColumn(
                'Transports',
                ({ fabrics }) => [...new Set(fabrics.map(({ kind }) => transportName(kind)))].join(', '),
                'minor wide'
              ),
              rank: 2
            }
          ]}
        />
      </Card>
      <div class="columns">
        <Card
          title="Topology"
          aside={<Legend items={transports.map(name => ({ label: transportName(name), color: transportColor(name) }))} />}
        >
          <Topology members={members} links={links.value ?? []} selected={selected} hostName={hostName} />
        </Card>
        <Card
          title={selected === undefined ? 'Links' : `Links of ${hostName(selected)}`}
          aside={
            selected === undefined ? (
              <small>between the trainers of running jobs</small>
            ) : (
              <button type="button" class="end" onClick={() => setQuery({ node: undefined })}>
                Show all
              </button>
            )
          }
        >
          <div class="limited">
            <Loaded from={links}>
              {all => {
                const rows = all.filter(({ from, to }) => selected === undefined || from === selected || to === selected)
                if (rows.length === 0) return <Empty title="No links">Links appear while a job runs on more than one trainer.</Empty>
                return (
                  <Table<Link>
                    rows={rows}
                    columns={[
                      textColumn('From', ({ from }) => hostName(from), 'wraps'),
                      textColumn('To', ({ to }) => hostName(to), 'wraps'),
                      {
                        title: 'Transport',
                        sort: row => row.transport,
                        cell: ({ transport }) => (
                          <>
                            <Swatch color={transportColor(transport)} /> {transportName(transport)}
                          </>
                        )
                      },
                      { title: 'Job', class: 'wraps', cell: ({ job }) => jobLink(job) },
                      numberColumn('Channels', row => row.channels)
                    ]}
                  />
                )
              }}
            </Loaded>
          </div>
        </Card>
      </div>
    </>
  )
}

interface TopologyProps {
  members: MemberStatus[]
  links: Link[]
  selected?: string
  hostName: HostName
}

/** Draws the nodes on a circle. All links of one transport form one path, so that thousands of them stay cheap. */
function Topology({ members, links, selected, hostName }: TopologyProps): VNode {
  const radius = members.length === 1 ? 0 : members.length > MAX_LABELLED_NODES ? 140 : 112
  const size = Math.max(2, Math.min(9, 330 / members.length))
  const positions = new Map(
    members.map(({ peer }, index) => {
      const angle = (2 * Math.PI * index) / members.length - (members.length === 2 ? Math.PI : Math.PI / 2)
      return [peer, { x: Math.round(radius * Math.cos(angle) * 10) / 10, y: Math.round(radius * Math.sin(angle) * 10) / 10 }]
    })
  )
  const shown = links.filter(({ from, to }) => selected === undefined || from === selected || to === selected)
  const segment = ({ from, to }: Link): string => {
    const [a, b] = [positions.get(from), positions.get(to)]
    if (a === undefined || b === undefined) return ''
    // A link within one node is a ring around it.
    if (a === b) return `M${a.x} ${a.y - size * 1.5}a${size * 1.5} ${size * 1.5} 0 1 0 0.01 0`
    return `M${a.x} ${a.y}Q${(a.x + b.x) * 0.35} ${(a.y + b.y) * 0.35} ${b.x} ${b.y}`
  }
  return (
    <svg class="topology" viewBox="-280 -160 560 320" aria-label="The nodes and their links">
      {[...Map.groupBy(shown, ({ transport }) => transport)].map(([transport, group]) => (
        <path
          key={transport}
          d={group.map(segment).join('')}
          stroke={transportColor(transport)}
          stroke-width={Math.max(0.05, Math.min(1.5, 8 / Math.sqrt(group.length)))}
        />
      ))}
      {members.map(member => {
        const { peer } = member
        const state = healthOf(member)
        const { x, y } = positions.get(peer) ?? { x: 0, y: 0 }
        const side = Math.abs(x) < 20 ? 0 : Math.sign(x)
        return (
          <a
            key={peer}
            href={link(['mesh'], { node: peer === selected ? undefined : peer })}
            tabIndex={-1}
            class={toneOf(state)}
            aria-current={peer === selected}
          >
            <title>{`${hostName(peer)}: ${state}`}</title>
            <circle cx={x} cy={y} r={size} />
            {members.length <= MAX_LABELLED_NODES && (
              <text
                x={x + side * 19}
                y={y + 4 + (side === 0 ? Math.sign(y || 1) * 25 : 0)}
                text-anchor={side === 0 ? 'middle' : side > 0 ? 'start' : 'end'}
              >
                {hostName(peer)}
              </text>
            )}
          </a>
        )
      })}
    </svg>
  )
}
