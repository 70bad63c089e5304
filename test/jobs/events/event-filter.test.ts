import t from 'tap'
import { EventFilter } from '../../../jobs/events/event-filter.ts'
import type { JobEvent } from '../../../node/service-types.ts'

const job = 'j'
const epoch = (epoch: number, duplicated = 0): JobEvent => ({ type: 'epoch', job, epoch, committed: 100, duplicated })
const generation = (generation: number): JobEvent => ({ type: 'generation', job, generation, members: [], reason: '' })
const metrics = { type: 'metrics', job } as JobEvent
const pause = (missing: string[]): JobEvent[] => [
  { type: 'paused', job, missing, message: 'no majority' },
  { type: 'state', job, state: 'paused', message: 'no majority' }
]
const resume: JobEvent[] = [
  { type: 'resumed', job },
  { type: 'state', job, state: 'running' }
]

/** Returns a function that passes events through one filter. */
function filtering(): (events: JobEvent[], origin?: { node?: string; time?: number; live?: boolean }) => JobEvent[] {
  const filter = new EventFilter()
  return (events, origin) => events.flatMap(event => filter.accept({ event, node: 'a', time: 100, live: true, ...origin }))
}

t.test('an epoch, an evaluation and a checkpoint that another trainer repeats are shown once', async t => {
  const show = filtering()
  const events: JobEvent[] = [
    epoch(0),
    { type: 'checkpoint', job, step: 10, name: '00000010' },
    { type: 'evaluation', job, epoch: 0, step: 10, loss: 0.5 }
  ]
  t.same(show(events), events)
  t.same(show([...events, epoch(1)], { node: 'b' }), [epoch(1)])
})

t.test('an epoch is shown again only if more duplicates were found', async t => {
  t.same(filtering()([epoch(0), epoch(0, 32), epoch(0), epoch(0, 32)]), [epoch(0), epoch(0, 32)])
})

t.test('a pause from the other side of a healed partition ends with the next step', async t => {
  const show = filtering()
  show([generation(2), metrics])
  t.same(show(pause(['a', 'b']), { node: 'c', live: false }), pause(['a', 'b']))
  t.same(show([metrics, metrics], { time: 50 }), [...resume, metrics, metrics], 'even if the clock of the paused node is ahead')
  t.same(show(resume), [], 'a coordinator that says so too is not repeated')
  t.same(show(pause(['a', 'b'])), pause(['a', 'b']), 'the job can pause again')
})

t.test('in the history, a pause ends with the first later step of a node that was said to be missing', async t => {
  const show = filtering()
  show(pause(['a', 'b']), { node: 'c', live: false })
  t.same(show([metrics], { time: 101, live: false }), [...resume, metrics])
})

t.test('a pause ends when a new generation has formed', async t => {
  const show = filtering()
  show([generation(1), ...pause([])])
  t.same(show([generation(1), generation(2), ...resume]), [generation(1), generation(2), ...resume])
})

t.test('steps from before a pause do not end it', async t => {
  const show = filtering()
  show(pause(['b']))
  t.same(show([metrics], { time: 99 }), [metrics], 'one that arrives late')
  t.same(show([metrics], { node: 'b', time: 90, live: false }), [metrics], 'one in the history of a node that returns')
  t.same(show([metrics], { node: 'c', time: 500, live: false }), [metrics], 'one in the history of a node whose clock is ahead')
  t.same(show(pause(['b']), { node: 'c' }), [], 'a second coordinator does not repeat it')
})
