import t from 'tap'
import { RecentDelay } from '../../../actors/jobs/worker-process/recent-delay.ts'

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
