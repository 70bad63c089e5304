// starts processes
import t from 'tap'
import { skip, startLab, trains } from '../support/two-machines.ts'

t.test('a script finishes on one of two hosts after a power cut of the other', { skip }, async t => {
  const { a, b, checkCounts } = await startLab(t)
  const training = a.start('mesh train train.py', { cwd: 'project' })
  await trains(a, 'together')
  b.powerOff()
  await trains(a, 'alone')
  a.write({ '/tmp/end': '' })
  const { code, text } = await training.ended
  t.equal(code, 0, text)
  checkCounts()
})
