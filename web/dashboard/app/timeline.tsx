// Shows when each trainer took part in a job, and lists the job's events.
import type { VNode } from 'preact'
import type { JobSummary, TimelineEntry } from '../../api-types.ts'
import { Card, Choice, Empty, toneOf } from './components.tsx'
import { count, DEPARTURES, plural, timeOfDay } from './format.ts'
import type { Identity } from './metric-charts.tsx'
import { numberColumn, Table } from './table.tsx'

const MAX_NAMED_TRAINERS = 4

interface Props {
  summary: JobSummary
  trainers: Map<string, Identity>
  /** It is undefined for a job that has no steps. */
  lastStep: number | undefined
  query: URLSearchParams
}

export function Timeline({ summary: { timeline }, trainers, lastStep, query }: Props): VNode {
  if (timeline.length === 0) return <Empty title="Nothing has happened yet" />
  const hasSteps = lastStep !== undefined
  const events = query.get('events') === 'all' ? 'all' : 'changes'
  const shown = timeline.filter(({ type }) => events === 'all' || (type !== 'epoch' && type !== 'checkpoint'))
  const names = (ids: string[] = [], verb: string): string | false =>
    ids.length > 0 &&
    `${ids.length > MAX_NAMED_TRAINERS ? plural(ids.length, 'trainer') : ids.map(id => trainers.get(id)?.label ?? id).join(', ')} ${verb}`
  const filter = (
    <Choice label="Events" value={events} options={{ changes: 'Changes', all: 'With epochs and checkpoints' }} setting="events" />
  )
  return (
    <>
      {hasSteps && (
        <Membership timeline={timeline} trainers={trainers} lastStep={Math.max(1, lastStep, ...timeline.map(({ step }) => step))} />
      )}
      <Card title="Events" aside={hasSteps && <span class="end">{filter}</span>}>
        <Table<TimelineEntry>
          rows={shown.toReversed()}
          columns={[
            numberColumn('Time', entry => entry.time, timeOfDay, 'tight minor'),
            hasSteps && numberColumn('Step', entry => entry.step, count, 'tight'),
            { title: 'Event', class: 'tight', cell: entry => <span class={`badge ${entryTone(entry)}`}>{entry.state ?? entry.type}</span> },
            {
              title: 'Details',
              class: 'wide name',
              cell: entry => (
                <>
                  {entry.type === 'generation'
                    ? `Generation ${entry.generation} has ${plural(entry.trainers ?? 0, 'trainer')}: ${entry.text}`
                    : entry.text !== entry.state && entry.text}{' '}
                  <small>
                    {[names(entry.joined, 'joined'), names(entry.left, DEPARTURES[entry.departure ?? 'mixed'])].filter(Boolean).join('; ')}
                  </small>
                </>
              )
            }
          ]}
        />
      </Card>
    </>
  )
}

function entryTone({ type, state, left = [] }: TimelineEntry): string {
  return type === 'generation' ? (left.length > 0 ? 'bad' : 'active') : toneOf(state ?? type)
}

/** Draws one lane for each trainer, from the step at which it joined to the step at which it left. */
function Membership({
  timeline,
  trainers,
  lastStep
}: {
  timeline: TimelineEntry[]
  trainers: Map<string, Identity>
  lastStep: number
}): VNode | null {
  const generations = timeline.filter(({ type }) => type === 'generation')
  const lanes = new Map<string, { from: number; to?: number; how?: string }[]>()
  for (const { step, joined = [], left = [], departure = 'mixed' } of generations) {
    for (const id of joined) lanes.set(id, [...(lanes.get(id) ?? []), { from: step }])
    for (const span of left.flatMap(id => lanes.get(id) ?? [])) {
      span.to ??= step
      span.how ??= DEPARTURES[departure]
    }
  }
  if (lanes.size === 0) return null
  const at = (step: number): string => `${(step / lastStep) * 100}%`
  return (
    <Card title="Membership" aside={<small>by step; a dashed line is a new generation</small>}>
      <div class="lanes">
        {[...lanes].map(([id, spans]) => (
          <div key={id}>
            <span>{trainers.get(id)?.label}</span>
            <div>
              {spans.map(({ from, to, how }) => (
                <span
                  key={from}
                  class={to === undefined ? undefined : 'ended'}
                  title={`Joined at step ${count(from)}${to === undefined ? '' : `, ${how} at step ${count(to)}`}`}
                  style={{ left: at(from), width: at((to ?? lastStep) - from), background: trainers.get(id)?.color }}
                />
              ))}
              {generations
                .slice(1)
                .slice(-50)
                .map(({ step }, index) => (
                  <i key={index} style={{ left: at(step) }} />
                ))}
            </div>
          </div>
        ))}
        <div>
          <span />
          <small>
            {[0, 0.25, 0.5, 0.75, 1].map(part => (
              <span key={part}>{count(part * lastStep)}</span>
            ))}
          </small>
        </div>
      </div>
    </Card>
  )
}
