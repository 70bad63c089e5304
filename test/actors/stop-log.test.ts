import t from 'tap'
import { StopLog } from '../../actors/activation/stop-log.ts'
import { ManualClock } from '../manual-clock.ts'
import { recorder } from '../mesh/fixtures.ts'

t.test('the actors of a partition that moves take two lines of the log, and a later stop is named again', async t => {
  const [clock, logger] = [new ManualClock(), recorder()]
  const log = new StopLog(clock, logger)
  for (let i = 0; i < 1000; i++) log.stopped(`counter/${i}`, 'counter#3 has a newer epoch', logger)
  await clock.advance(5000)
  log.stopped('counter/late', 'it has no quorum', logger)
  await clock.advance(5000)
  t.same(logger.lines, [
    'info counter/0 stopped on this node: counter#3 has a newer epoch',
    'info 999 more actors stopped on this node; the last was counter/999: counter#3 has a newer epoch',
    'info counter/late stopped on this node: it has no quorum'
  ])
})
