import t from 'tap'
import { Watchdog } from '../../../training/trainer/run/watchdog.ts'

/** Returns a watchdog on a clock that moves only in `pass`, and what it has reported. */
function watchdogWith(timeoutMs?: number) {
  let tick: { delay: number; callback(): void } | undefined
  const setTimer = (delay: number, callback: () => void) => {
    tick = { delay, callback }
    return () => {}
  }
  const watchdog = new Watchdog({ now: () => 0, setTimer }, timeoutMs)
  const said: string[] = []
  watchdog.onOverdue = text => said.push(text)
  watchdog.onTimeout = error => said.push(error.message)
  const pass = async (ms: number): Promise<void> => {
    await new Promise(setImmediate)
    for (let left = ms; tick !== undefined && tick.delay <= left; await Promise.resolve()) {
      const due = tick
      tick = undefined
      left -= due.delay
      due.callback()
    }
    await new Promise(setImmediate)
  }
  const start = (activity = 'reading a batch') => {
    const { promise, resolve } = Promise.withResolvers<void>()
    void watchdog.watch(activity, promise)
    return resolve
  }
  return { watchdog, said, pass, start }
}

t.test('a task that hangs is reported once after 30 s, with the flag that would restart the trainer', async t => {
  const { watchdog, said, pass, start } = watchdogWith()
  const end = start()
  start('evaluating a batch')()
  await pass(29_000)
  t.same(said, [])
  await pass(600_000)
  t.match(said.join('\n'), /^has been reading a batch for 30 s, and the job is waiting for it; .* pass --step-timeout TIME$/)
  t.match(watchdog.overdue, /for 629 s/)
  end()
  await pass(0)
  t.equal(watchdog.overdue, undefined)
})

t.test('steps that always take long are reported only the first time', async t => {
  const { said, pass, start } = watchdogWith()
  for (let step = 0; step < 3; step++) {
    const end = start('computing a step')
    await pass(100_000)
    end()
  }
  t.equal(said.length, 1)
})

t.test('the timeout applies to each task, and not to the time in which the trainer waits for others', async t => {
  const { watchdog, said, pass, start } = watchdogWith(5000)
  for (let step = 0; step < 3; step++) {
    const end = start()
    await pass(5000)
    end()
  }
  start('computing a step')
  const others = Promise.withResolvers<void>()
  void watchdog.exempt(others.promise)
  await pass(100_000)
  t.same(said, [])
  t.equal(await watchdog.isBlocked(), false)
  others.resolve()
  await pass(100_000)
  t.match(said.join('\n'), /^the trainer was still computing a step after 5 s; .* raise --step-timeout$/)
})

t.test('a trainer is blocked if a task does not end within 10 s, and only a stop then does without optional work', async t => {
  const { watchdog, said, pass, start } = watchdogWith(20_000)
  const end = start()
  const slow = watchdog.isBlocked()
  await pass(9000)
  end()
  start()
  await pass(1000)
  t.equal(await slow, false)
  const hung = watchdog.isBlocked()
  let skipped = false
  void watchdog.optional(new Promise(() => {})).then(() => {
    skipped = true
  })
  await pass(11_000)
  t.same([await hung, skipped], [true, false])
  watchdog.stopping()
  await pass(60_000)
  t.ok(skipped)
  t.same(said, [], 'the timeout does not end a trainer that is saving its state')
})
