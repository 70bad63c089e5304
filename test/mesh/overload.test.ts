import t from 'tap'
import { OverloadMonitor } from '../../mesh/overload.ts'

function machine() {
  const state = { now: 0, load: 1, delays: [] as number[] }
  const setTimer = (delay: number) => {
    state.delays.push(delay)
    return () => {}
  }
  const monitor = new OverloadMonitor({ now: () => state.now, setTimer }, () => state.load)
  const clock = monitor.clock()
  /** Lets time pass under a load, and returns how much of it the slowed clock has counted. */
  const pass = (ms: number, load: number) => {
    const start = clock.now()
    state.load = load
    for (const end = state.now + ms; state.now < end; clock.now()) state.now += 100
    return clock.now() - start
  }
  return { state, monitor, clock, pass }
}

t.test('a busy machine and a short burst of threads leave timeouts as they are', async t => {
  const { monitor, pass } = machine()
  t.equal(pass(10_000, 1), 10_000)
  t.equal(pass(200, 30), 200)
  t.equal(pass(60_000, 9.9), 60_000)
  t.equal(monitor.factor(), 1)
})

t.test('an overloaded machine slows the clock and its timers, up to a limit, until the load is gone', async t => {
  const { state, monitor, clock, pass } = machine()
  pass(60_000, 17)
  t.equal(Math.round(pass(8000, 17)), 1000)
  clock.setTimer(100, () => {})
  t.same(state.delays.map(Math.round), [800])
  pass(10_000, 1000)
  t.equal(monitor.factor(), 16)
  pass(60_000, 1)
  t.equal(monitor.factor(), 1)
})

t.test('a file on a slow link stretches the timeouts of an idle machine, but not for long', async t => {
  let now = 0
  const monitor = new OverloadMonitor({ now: () => now, setTimer: () => () => {} }, () => 0)
  monitor.noteSlowLink()
  now = 9000
  t.equal(monitor.factor(), 4)
  now = 11_000
  t.equal(monitor.factor(), 1)
})
