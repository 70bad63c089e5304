import t from 'tap'
import { CheckpointRetries } from '../../../training/trainer/session/checkpoint-retries.ts'
import { ManualClock } from '../../manual-clock.ts'

const overQuota = () => Promise.reject(Object.assign(new Error('write failed'), { code: 'EDQUOT' }))

function open(size = 1) {
  const [clock, warnings] = [new ManualClock(), [] as string[]]
  const retries = new CheckpointRetries({ clock, folder: import.meta.dirname, size, node: 'a', warn: text => warnings.push(text) })
  return { clock, warnings, retries }
}

t.test('a checkpoint that the disk refuses gives one warning, and is due again soon however many regular ones have failed', async t => {
  const { clock, warnings, retries } = open()
  for (let i = 0; i < 20; i++) t.equal(await retries.attempt(overQuota), undefined)
  t.same([retries.isDue, retries.problem, warnings.length], [false, 'on a, the disk quota is used up', 1])
  await clock.advance(5000)
  t.ok(retries.isDue)
  retries.succeeded()
  t.same([retries.isDue, retries.problem, warnings.length], [false, undefined, 2])
})

t.test('any other error is passed on', async t => {
  await t.rejects(
    open().retries.attempt(() => Promise.reject(new Error('training diverged'))),
    { message: 'training diverged' }
  )
})

t.test('a disk without room is reported before anything is written, and no retry fills it', async t => {
  const { clock, retries } = open(2 ** 60)
  t.match(retries.problem, /^on a, the disk has no room for /)
  await retries.attempt(overQuota)
  await clock.advance(600_000)
  t.notOk(retries.isDue)
})

t.test('the last checkpoint is tried until it succeeds, but not for more than an hour', async t => {
  const { clock, retries } = open()
  const { signal } = new AbortController()
  const written = retries.insist(() => (clock.now() < 600_000 ? overQuota() : Promise.resolve('written')), signal)
  await clock.advance(700_000)
  t.equal(await written, 'written')
  const refused = t.rejects(retries.insist(overQuota, signal), {
    message: /could not be written for 1 h 00 min: the disk quota is used up/
  })
  await clock.advance(3_700_000)
  await refused
})
