// Shows the deployed code, the active actors, the processes that run them, and the log of one actor or deployment.
import type { VNode } from 'preact'
import type { ActorStatus, DeploymentStatus, LogLine, ProcessStatus } from '../../api-types.ts'
import { usePoll } from './client.ts'
import { Badge, Card, Empty, Loaded, matches, Search } from './components.tsx'
import { bytes, count, dateTime, duration, type HostName, shortId } from './format.ts'
import { LogView } from './log-view.tsx'
import { link } from './route.ts'
import { numberColumn, Table, textColumn } from './table.tsx'

/** Listing actors or processes asks every node, so this page polls less often than the others. */
const POLL = { everyMs: 4000 }

interface Props {
  query: URLSearchParams
  hostName: HostName
}

export function ActorsPage({ query, hostName }: Props): VNode {
  const deployments = usePoll<DeploymentStatus[]>('deployments', POLL)
  const actors = usePoll<ActorStatus[]>('actors', POLL)
  const processes = usePoll<ProcessStatus[]>('processes', POLL)
  const search = query.get('search') ?? ''
  const selected = query.get('actor')
  const activeCount = ({ name }: DeploymentStatus) => actors.value?.filter(({ address }) => address.startsWith(`${name}/`)).length
  return (
    <>
      <div class="heading">
        <h1>Actors</h1>
        <span class="end" />
        <Search label="Filter" value={search} />
      </div>
      {selected !== null && <ActorLog key={selected} address={selected} query={query} hostName={hostName} />}
      <Card title="Deployments">
        <Loaded from={deployments}>
          {all =>
            all.length === 0 ? (
              <Empty title="Nothing is deployed">
                Deploy a module with <code>mesh deploy FILE</code>.
              </Empty>
            ) : (
              <Table<DeploymentStatus>
                rows={all.filter(({ name }) => matches(search, name))}
                columns={[
                  textColumn('Name', ({ name }) => name),
                  textColumn('Version', ({ current }) => (current === null ? 'undeployed' : shortId(current)), 'code'),
                  textColumn('Methods', ({ methods }) => methods.join(', '), 'wide minor code'),
                  numberColumn('Active actors', activeCount),
                  numberColumn('Versions', ({ versions }) => versions.length, count, 'minor'),
                  numberColumn(
                    'Deployed',
                    ({ versions, current }) => versions.findLast(({ version }) => version === current)?.at,
                    dateTime,
                    'minor'
                  ),
                  { title: '', cell: ({ name }) => <LogLink address={`${name}/`} label={`Log of ${name}`} text="Log" /> }
                ]}
              />
            )
          }
        </Loaded>
      </Card>
      <Card title="Active actors" aside={<small>{count(actors.value?.length)}</small>}>
        <Loaded from={actors}>
          {all =>
            all.length === 0 ? (
              <Empty title="No actor is active">An actor becomes active when it is called. Its deployment links to its log.</Empty>
            ) : (
              <Table<ActorStatus>
                rows={all.filter(({ address, node }) => matches(search, address, hostName(node)))}
                rowKey={({ address, node }) => `${node} ${address}`}
                columns={[
                  {
                    title: 'Address',
                    class: 'wide',
                    sort: ({ address }) => address,
                    cell: ({ address }) => <LogLink address={address} text={address} />
                  },
                  { title: 'State', sort: ({ busy }) => Number(busy), cell: ({ busy }) => <Badge state={busy ? 'busy' : 'idle'} /> },
                  textColumn('Host', ({ node }) => hostName(node)),
                  textColumn('Version', ({ version }) => (version === null ? 'built in' : shortId(version)), 'minor code'),
                  numberColumn('Since last call', ({ idle }) => idle / 1000, duration, 'minor')
                ]}
              />
            )
          }
        </Loaded>
      </Card>
      {processes.value !== undefined && processes.value.length > 0 && (
        <Card title="Processes">
          <Table<ProcessStatus>
            rows={processes.value.filter(({ names, node }) => matches(search, ...names, hostName(node)))}
            columns={[
              textColumn('Deployments', ({ names }) => names.join(', '), 'wide'),
              { title: 'State', cell: ({ state }) => <Badge state={state} /> },
              textColumn('Host', ({ node }) => hostName(node)),
              textColumn('PID', ({ pid }) => pid?.toString(), 'number minor'),
              numberColumn('Actors', ({ actors }) => actors),
              numberColumn('Memory', ({ memory }) => memory, bytes),
              numberColumn('Limit', ({ memoryLimit }) => memoryLimit, bytes, 'minor'),
              numberColumn('CPU time', ({ cpu }) => cpu / 1000, duration, 'minor')
            ]}
          />
        </Card>
      )}
    </>
  )
}

/** @param address - an actor's, or `NAME/` for all actors of a deployment, including those that are no longer active */
function LogLink({ address, text, label }: { address: string; text: string; label?: string }): VNode {
  return (
    <a href={link(['actors'], { actor: address })} aria-label={label} onClick={() => scrollTo(0, 0)}>
      {text}
    </a>
  )
}

function ActorLog({ address, query, hostName }: Props & { address: string }): VNode {
  const log = usePoll<LogLine[]>(`actors/${encodeURIComponent(address)}/log?live=false`, { ...POLL, lines: true })
  return (
    <Loaded from={log}>
      {lines => (
        <LogView
          title={`Log of ${address}`}
          query={query}
          total={lines.length}
          lines={lines.map(line => ({ ...line, source: [hostName(line.node), line.actor].filter(Boolean).join(' ') }))}
        />
      )}
    </Loaded>
  )
}
