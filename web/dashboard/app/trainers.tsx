// Shows where each trainer of a job spends its time.
import type { VNode } from 'preact'
import { exchangeShare, stepMs } from '../../../jobs/events/step-times.ts'
import type { JobSummary, TrainerSummary } from '../../api-types.ts'
import { Card, Choice, colorOf, Empty, Swatch } from './components.tsx'
import { count, DEPARTURES, type HostName, milliseconds, number, transportName } from './format.ts'
import { type Identity, Legend, PHASES } from './metric-charts.tsx'
import { numberColumn, Table, textColumn } from './table.tsx'

/** Numbers a job's trainers in the order in which they joined. Unlike a rank, that number does not change with the generation. */
export function trainerIdentities({ timeline, trainers }: JobSummary, hostName?: HostName): Map<string, Identity> {
  const peers = new Map(trainers.map(({ trainer, peer }) => [trainer, peer]))
  const ids = new Set([...timeline.flatMap(({ joined = [] }) => joined), ...peers.keys()])
  return new Map(
    [...ids].map((id, index) => {
      const peer = peers.get(id)
      const host = hostName !== undefined && peer && peer !== id ? ` on ${hostName(peer)}` : ''
      return [id, { label: `Trainer ${index}${host}`, color: colorOf(index) }]
    })
  )
}

interface Props {
  summary: JobSummary
  trainers: Map<string, Identity>
  live: boolean
  query: URLSearchParams
}

export function Trainers({ summary, trainers, live, query }: Props): VNode {
  if (summary.trainers.length === 0) return <Empty title="No trainer has reported yet" />
  const period = (query.get('period') ?? (live ? 'latest' : 'mean')) === 'latest' ? 'latest' : 'mean'
  const phases = (Object.keys(PHASES) as (keyof typeof PHASES)[])
    .map((metric, index) => ({ metric, label: PHASES[metric], color: colorOf(index) }))
    .filter(({ metric }) => summary.metrics.includes(metric))
  const total = (trainer: TrainerSummary): number => stepMs(trainer[period])
  const exchange = exchangeShare(summary.trainers.filter(({ active }) => active).map(trainer => trainer[period]))
  const departure = ({ trainer }: TrainerSummary) => summary.timeline.findLast(({ left }) => left?.includes(trainer))?.departure ?? 'mixed'
  const longest = Math.max(...summary.trainers.map(total)) || 1
  const order = [...trainers.keys()]
  const label = ({ trainer }: TrainerSummary) => trainers.get(trainer)?.label
  const channels = ({ channels = {} }: TrainerSummary): string =>
    Object.entries(channels)
      .map(([transport, n]) => `${n} × ${transportName(transport)}`)
      .join(', ')
  const controls = (
    <>
      <Legend items={phases} />
      <Choice label="Period" value={period} options={{ latest: 'Latest', mean: 'Mean' }} setting="period" />
    </>
  )
  return (
    <Card title="Trainers" aside={controls}>
      <Table<TrainerSummary>
        rows={summary.trainers.toSorted((a, b) => order.indexOf(a.trainer) - order.indexOf(b.trainer))}
        rowKey={({ trainer }) => trainer}
        columns={[
          {
            title: 'Trainer',
            class: 'name trainer',
            sort: label,
            cell: row => (
              <span title={row.trainer}>
                <Swatch color={colorOf(order.indexOf(row.trainer))} /> {label(row)}{' '}
                {!row.active && <span class="badge neutral">{DEPARTURES[departure(row)]}</span>}
              </span>
            )
          },
          {
            title: 'Time per step',
            sort: total,
            cell: row => (
              <span class="bar" title={milliseconds(total(row))}>
                {phases.map(({ metric, color }) => (
                  <span key={metric} style={{ background: color, width: `${((row[period][metric] ?? 0) / longest) * 100}%` }} />
                ))}
              </span>
            )
          },
          ...phases.map(({ metric, label }) => ({
            ...numberColumn<TrainerSummary>(label, row => row[period][metric], milliseconds),
            cell: (row: TrainerSummary) => (
              <>
                <div>
                  {row[period][metric] === undefined ? '–' : `${Math.round((100 * (row[period][metric] ?? 0)) / (total(row) || 1))}%`}
                </div>
                <small>{milliseconds(row[period][metric])}</small>
              </>
            )
          })),
          numberColumn('Samples/s', row => row[period].samplesPerSecond, count),
          summary.metrics.includes('share') && numberColumn('Samples/step', row => row[period].share, count),
          summary.trainers.some(({ mean }) => mean.staleness) && numberColumn('Staleness', row => row[period].staleness, number),
          { ...numberColumn<TrainerSummary>('Loss', row => row[period].loss, number), rank: 0 },
          numberColumn('Step', row => row.step),
          { ...textColumn('Channels', channels, 'wide'), rank: 1 }
        ]}
      />
      <p class="footnote">
        The current trainers spend {Math.round(100 * exchange)}% of these phases in the exchange, which includes the wait for slower
        trainers. The terminal shows the latest share.
      </p>
    </Card>
  )
}
