import t from 'tap'
import { RecentDelay } from '../../jobs/worker-process/recent-delay.ts'

t.test('an event-loop delay is reported for one minute', async t => {
  let turn = () => {}
  const clock = {
    now: () => 0,
    setTimer(_: number, callback: () => void) {
      turn = callback
      return () => {}
    }
  }
  const delay = new RecentDelay(clock)
  t.teardown(() => delay.end())
  while (delay.read().max < 20) {
    await new Promise(resolve => setImmediate(resolve))
    const until = performance.now() + 50
    while (performance.now() < until) {}
  }
  turn()
  t.ok(delay.read().max >= 20, 'half a minute later')
  // This is immediate, because nothing else has happened meanwhile.
  turn()
  t.equal(delay.read().max, 0)
})

t.test('the interval between samples does not count as a delay', async t => {
  const delay = new RecentDelay(undefined, 100)
  t.teardown(() => delay.end())
  t.same(delay.read(), { p50: 0, p99: 0, max: 0 })
  const isIdle = () => delay.read().max > 0 && delay.read().p50 < 50
  // A busy machine may delay the first samples.
  for (let samples = 0; samples < 100 && !isIdle(); samples++) await new Promise(resolve => setTimeout(resolve, 100))
  t.ok(isIdle())
})
