import t from 'tap'
import { Activity } from '../../../training/trainer/activity.ts'

const work = { samples: 1, loss: 1, samplesPerSecond: 922 }

t.test('the rate falls to 0 when steps stop, but not between steps that always take long', async t => {
  const activity = new Activity()
  const rate = (seconds: number, step: number) =>
    activity.report(seconds * 1000, { step, working: false, bytesReceived: 0, work }).work?.samplesPerSecond
  t.same([rate(0, 1), rate(0.5, 9), rate(3, 9), rate(4, 9)], [922, 922, 922, 0])
  t.same([rate(20.5, 10), rate(24, 10)], [922, 0], 'one stall does not hide the next')
  t.same([rate(40.5, 11), rate(100, 11), rate(101, 11)], [922, 922, 0])
})

t.test('a trainer is busy while it works or receives data', async t => {
  const activity = new Activity()
  const busy = (working: boolean, bytesReceived: number) => activity.report(0, { step: 1, working, bytesReceived }).busy
  t.same([busy(true, 0), busy(false, 0), busy(false, 1), busy(false, 1)], [true, false, true, false])
})
