import t from 'tap'
import { STOP_TIMEOUT_MS, StopTimeout } from '../../../training/trainer/stop-timeout.ts'

t.test('a stopped trainer exits by itself after a timeout, but not while it writes its checkpoint', async t => {
  const timers: { delay: number; callback: () => void }[] = []
  let ended = 0
  const setTimer = (delay: number, callback: () => void) => {
    timers.push({ delay, callback })
    return () => {}
  }
  const timeout = new StopTimeout({ now: () => 0, setTimer }, () => ended++)
  const slow = Promise.withResolvers<string>()
  const first = timeout.after(() => slow.promise)
  t.same(timers, [], 'it may take any time')
  await t.rejects(
    timeout.after(() => Promise.reject(new Error('the disk is full'))),
    { message: 'the disk is full' }
  )
  timers[0]!.callback()
  t.equal(ended, 0, 'another is still being written')
  slow.resolve('000020')
  t.equal(await first, '000020')
  t.equal(timers[1]!.delay, STOP_TIMEOUT_MS)
  timers[1]!.callback()
  t.equal(ended, 1)
})
