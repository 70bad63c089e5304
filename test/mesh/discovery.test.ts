// How often nodes send mDNS queries, on a simulated network with a simulated clock.
import t from 'tap'
import { type Clock, createRng } from '../../common/index.ts'
import { QuerySchedule } from '../../mesh/discovery.ts'

const MINUTE = 60_000

/** Starts `count` nodes at time 0. Each sees the queries of all, its own included. */
function network(count: number, isWaiting: () => boolean = () => false) {
  const timers = new Set<{ at: number; callback: () => void }>()
  let now = 0
  const clock: Clock = {
    now: () => now,
    setTimer(delay, callback) {
      const timer = { at: now + delay, callback }
      timers.add(timer)
      return () => void timers.delete(timer)
    }
  }
  const random = createRng(1)
  let queries = 0
  const sendQuery = () => {
    queries++
    clock.setTimer(1, () => {
      for (const node of nodes) node.postpone()
    })
  }
  const nodes = Array.from({ length: count }, () => new QuerySchedule({ clock, random: () => random.float(), isWaiting, sendQuery }))
  for (const node of nodes) node.start()
  /** Lets time pass and returns the number of queries that were sent meanwhile. */
  const run = (duration: number): number => {
    const [end, before] = [now + duration, queries]
    for (;;) {
      const [next] = [...timers].sort((a, b) => a.at - b.at)
      if (next === undefined || next.at > end) break
      timers.delete(next)
      now = next.at
      next.callback()
    }
    now = end
    return queries - before
  }
  return { nodes, run }
}

t.test('members send about one query a minute between them, however many they are, and never stop', async t => {
  for (const count of [1, 4, 64]) {
    const { run } = network(count)
    run(10 * MINUTE)
    const queries = run(60 * MINUTE)
    t.ok(
      queries >= 48 && queries <= 66,
      `${count} nodes sent ${queries} queries in an hour; at a fixed rate they would send ${360 * count}`
    )
  }
})

t.test('a node that is waiting for its mesh keeps querying every few seconds', async t => {
  const { run } = network(1, () => true)
  run(60 * MINUTE)
  t.ok(run(MINUTE) >= 4)
})

t.test('a reset brings the next query forward, also if resets keep coming', async t => {
  const { nodes, run } = network(3)
  run(60 * MINUTE)
  while (run(1000) === 0);
  let queries = 0
  for (let second = 0; second < 13; second++) {
    nodes[0]!.reset()
    queries += run(1000)
  }
  t.equal(queries, 1)
  for (const node of nodes) node.stop()
  t.equal(run(60 * MINUTE), 0)
})
