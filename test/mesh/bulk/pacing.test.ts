import t from 'tap'
import { Pacing, type Priority } from '../../../mesh/bulk/reads/pacing-core.ts'

const TICK_MS = 10
const DURATION_MS = 60_000

/**
 * Simulates an endless copy on a link that, like TCP, divides its capacity evenly among those that have something to send.
 *
 * @param demand - the part of the link that other traffic wants at a time
 * @returns the part of the link that the copy got, and the part of their demand that the others got
 */
function simulate(megabits: number, priority: Priority, demand: (ms: number) => number, counterIntervalMs = TICK_MS) {
  const pacing = new Pacing()
  const capacity = megabits * 125 * TICK_MS
  const piece = Math.max(32_768, capacity)
  const totals = { copy: 0, others: 0, wanted: 0 }
  let [pieces, unsent, uncounted] = [0, 0, 0]
  for (let ms = 0; ms < DURATION_MS; ms += TICK_MS) {
    for (; pieces < 4 && pacing.isOpen; pieces++, unsent += piece) pacing.start(piece)
    const waiting = pieces < 4 ? priority : undefined
    const wanted = demand(ms) * capacity
    const copied = Math.min(unsent, capacity - Math.min(wanted, capacity / 2))
    const others = Math.min(wanted, capacity - copied)
    for (unsent -= copied; unsent <= (pieces - 1) * piece; pieces--) pacing.end(piece)
    uncounted += copied + others
    const counted = ms % counterIntervalMs === 0 ? uncounted : 0
    uncounted -= counted
    pacing.observe(counted, TICK_MS, waiting)
    totals.copy += copied
    totals.others += others
    totals.wanted += wanted
  }
  return { copy: totals.copy / ((capacity * DURATION_MS) / TICK_MS), others: totals.others / totals.wanted }
}

for (const megabits of [10, 1000]) {
  t.test(`at ${megabits} Mbit/s, a copy takes the idle time of a link and is never starved`, async t => {
    const check = (what: string, got: { copy: number; others: number }, copy: number, others: number) =>
      t.ok(got.copy >= copy && got.others >= others, `${what}: ${JSON.stringify(got)}`)
    const heartbeats = () => 0.01
    const exchanges = (ms: number) => Number(ms % 10_000 >= 5000)
    const light = () => 0.1
    const saturating = () => 1
    check('an idle link', simulate(megabits, 'background', heartbeats), 0.98, 1)
    check('a counter that moves once a second', simulate(megabits, 'background', heartbeats, 1000), 0.95, 1)
    check('exchanges for half of the time', simulate(megabits, 'background', exchanges), 0.45, 0.9)
    check('light traffic', simulate(megabits, 'background', light), 0.6, 1)
    check('a busy link', simulate(megabits, 'background', saturating), 0.03, 0.9)
    check('an awaited copy on a busy link', simulate(megabits, 'awaited', saturating), 0.25, 0.6)
  })
}
