import t from 'tap'
import {
  nextMove,
  ON_TRUNK,
  outliving,
  outranks,
  raised,
  rankOfFinished,
  stepToCopy,
  withFork
} from '../../../jobs/coordinator/branches-core.ts'

const branch = (id: string, step: number, finished = 0) =>
  raised(withFork(ON_TRUNK, { id, generation: 2, step: 10, voters: [id] })!, step, finished)

t.test("of two finished branches the longer one is kept, and of two equal ones the submitter's", async t => {
  const finished = (id: string, step: number) => branch(id, step, rankOfFinished(step, id === 'b'))
  t.ok(outranks(finished('a', 51), finished('b', 50)))
  t.ok(outranks(finished('b', 50), finished('a', 50)))
  t.ok(outranks(finished('a', 20), branch('b', 50)))
})

t.test('a branch is not given up for fewer steps, unless it has failed or the other has finished', async t => {
  const [own, winner] = [branch('a', 40), branch('b', 100)]
  const needed = stepToCopy(own, winner, 45)
  const restarted = { held: 20, saved: 20, isSaving: false }
  t.equal(nextMove(needed, { held: 100, saved: 20, isSaving: true }), 'wait')
  t.equal(nextMove(needed, { held: 101, saved: 101, isSaving: true }), 'copy')
  t.equal(nextMove(needed, restarted), 'overrule')
  t.equal(nextMove(stepToCopy(own, outliving(winner, ['a']), 45), restarted), 'copy')
  t.equal(nextMove(stepToCopy(own, branch('b', 20, 1), 45), restarted), 'copy')
})
