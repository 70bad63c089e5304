import t from 'tap'
import { LostWork } from '../../../jobs/coordinator/lost-work.ts'
import { judgeError } from '../../../jobs/coordinator/step-errors.ts'
import { running, type World } from './coordinator-world.ts'

/** Returns the verdict on an error, and that on its report two seconds later. */
function raise({ state, now }: World, node: string, step: number, mayBeLocal = true): string[] {
  return [now, now + 2000].map(at => judgeError(state, { node, step, mayBeLocal }, at))
}

t.test('an error leaves its host out, unless it recurs on another at the same step', async t => {
  const world = running(['a', 'b', 'c'])
  t.same(raise(world, 'a', 7), ['wait', 'leave out'])
  t.same(raise(world, 'b', 7), ['fail', 'fail'])
})

t.test('two faulty hosts that are tried again together do not fail a job', async t => {
  const world = running(['a', 'b', 'c'])
  const verdicts = [raise(world, 'a', 7), raise(world, 'b', 20), raise(world, 'a', 90), raise(world, 'b', 90)]
  t.same(verdicts, Array(4).fill(['wait', 'leave out']))
  t.equal(raise(world, 'c', 90)[0], 'fail')
})

t.test('a job fails at once on its only host, and for an error that no host causes', async t => {
  t.equal(raise(running(['a']), 'a', 7)[0], 'fail')
  t.equal(raise(running(['a', 'b']), 'a', 7, false)[0], 'fail')
})

t.test('each return to an earlier step has its own cost', async t => {
  const work = new LostWork()
  for (let step = 1; step <= 50; step++) work.reached(step, 1000 * step)
  t.match(work.returnTo(20), /returns to step 20 and loses at least 30 steps, or about 30(\.0)? s/)
  work.reached(21, 99_000)
  t.match(work.returnTo(20), /loses at least 1 step$/)
  work.reached(40, 200_000)
  t.equal(work.returnTo(40), undefined)
})
