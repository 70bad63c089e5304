import t from 'tap'
import { allowedInputs, type ProcessLoad } from '../../../actors/map/growth-core.ts'

const START: ProcessLoad = { baseBytes: 60, peakBytes: 60, limitBytes: 256, workers: 1, loopMs: 0, cpuMs: 0, elapsedMs: 0 }

/** Lets a process grow until it stops. Each worker adds `bytes`, and computes for `busyMs` of every 100. */
function finalInputs(bytes: number, busyMs: number, most = 8): number {
  for (let running = 1; ;) {
    const load = { ...START, workers: running, peakBytes: 60 + running * bytes, loopMs: Math.min(100, running * busyMs), elapsedMs: 100 }
    const next = Math.min(most, allowedInputs(START, load, running))
    if (next === running) return running
    running = next
  }
}

t.test('workers are added while they fit with a reserve, and never exceed the limit', async t => {
  t.same(
    [1, 19, 40, 78, 80, 190].map(bytes => finalInputs(bytes, 1)),
    [8, 8, 3, 2, 1, 1]
  )
})

t.test('workers are added only while the process waits', async t => {
  t.same(
    [100, 80, 50, 20, 1].map(busyMs => finalInputs(1, busyMs)),
    [1, 1, 2, 4, 8]
  )
  t.equal(allowedInputs(START, { ...START, cpuMs: 90, elapsedMs: 100 }, 1), 1, 'the work of other threads counts')
  t.equal(finalInputs(0.1, 0.1, 500), 500)
})

t.test('a method that needs little uses the workers that another has filled the process with', async t => {
  const full = { ...START, workers: 3, peakBytes: 200, elapsedMs: 100 }
  t.same([allowedInputs(START, full, 1, 199), allowedInputs(START, full, 2, 199), allowedInputs(START, full, 1, 150)], [2, 3, 1])
})
