// Runs the generations of a synchronous job under faults. Each checker is also shown to catch variants with one deliberate bug.
import t from 'tap'
import { coordinatorStep } from '../../jobs/coordinator/core.ts'
import { composeGroup } from '../../jobs/coordinator/group.ts'
import { World } from '../../mesh/simulation/index.ts'
import { StepsOnce } from './checkers/steps-once.ts'
import { TrainingProgress } from './checkers/training-progress.ts'
import { caught, passes } from './claims.ts'
import { trainingProgram } from './programs/training.ts'
import { oneDiesAtReunion, oneOfTwoDies, otherDiesDuringStart, sidesContinue, twoMachines } from './scenarios/branches.ts'
import { nodesJoin, partsComeAndGo, startIsLost, trainersComeAndGo, votersHandOver } from './scenarios/training.ts'
import * as broken from './variants.ts'

const STEPS_ONCE = 'no step is committed twice or by two generations'
const ALL_PARTS = 'a step is applied by all parts or by none'
const PROGRESS = 'a job goes on once its voters are whole'

t.test('trainers join a job and are replaced, and no step is committed twice', async t => void passes(t, trainersComeAndGo(), 50))

t.test('no progress is expected of a coordinator that hears one node and is heard only by another', async t => {
  const world = new World({ seed: 'one-way' })
  const core = ['n0', 'n2']
  for (const name of [...core, 'n1']) {
    world.add(name, trainingProgram([...core, 'n1'], 2))
    world.start(name)
  }
  const checker = new TrainingProgress(1)
  checker.observe({ time: 0, node: 'n0', kind: 'generation', details: { generation: 1, voters: core, members: [] } })
  for (const node of core) checker.observe({ time: 0, node, kind: 'coordinator', details: { on: 'n1' } })
  t.ok(checker.waits(world, core), 'all links work')
  world.network.cut('n0', 'n1')
  world.network.cut('n1', 'n2')
  t.notOk(checker.waits(world, core), 'the others vouch for it')
  world.network.cut('n2', 'n1')
  t.ok(checker.waits(world, core), 'it answers nobody, so it is replaced')
})

t.test('nodes join between two steps, unless the trainers cannot pause', async t => {
  passes(t, nodesJoin(), 8)
  caught(t, nodesJoin({ cannotPause: true }), 2, 'a join interrupts no step')
})

t.test('either of two machines continues alone, unless the job is to wait', async t => {
  passes(t, oneOfTwoDies(), 6)
  passes(t, otherDiesDuringStart(), 12)
  caught(t, oneOfTwoDies({ onSplit: undefined }), 1, 'the survivor continues from its own state')
})

t.test('one of two branches is kept, and the checkers catch a trainer that outlives its branch', async t => {
  passes(t, twoMachines(), 30)
  passes(t, sidesContinue(), 10)
  caught(t, twoMachines({ keepsTrainer: true }), 200, 'exactly one history is kept, and two are never mixed')
})

t.test('a branch is given up only for a whole copy of the other', async t => {
  passes(t, oneDiesAtReunion(), 30)
  caught(t, oneDiesAtReunion({ discardsFirst: true }), 30, 'the survivor continues with at least the steps of its own branch')
})

t.test('voters give up their votes, and no step is committed twice', async t => void passes(t, votersHandOver(), 40))

t.test('a job continues although a node restarts just after it has started a trainer', async t => void passes(t, startIsLost(), 8))

t.test('the parts of a split model are lost and replaced, and all or none of them apply a step', async t => {
  passes(t, partsComeAndGo(), 20)
})

t.test('the checkers catch a part that applies a step without waiting for the others', async t => {
  caught(t, partsComeAndGo({ appliesAlone: true }), 20, ALL_PARTS)
})

t.test('the checkers catch a generation that ignores the steps that parts have prepared', async t => {
  caught(t, partsComeAndGo({ compose: broken.ignoresPrepared }), 100, ALL_PARTS)
})

t.test('the checkers catch trainers that continue after their node has reported their state', async t => {
  caught(t, trainersComeAndGo({ unfrozen: true }), 20, STEPS_ONCE)
})

t.test('the checkers catch a generation that is formed without asking the holders of the state', async t => {
  caught(t, trainersComeAndGo({ compose: broken.ignoresHolders }), 40, STEPS_ONCE)
})

t.test('the checkers catch a generation that waits for a state that no trainer has', async t => {
  const compose: typeof composeGroup = init => {
    const group = composeGroup(init)
    return { ...group, resume: { ...group.resume, from: ['nobody'] } }
  }
  caught(t, trainersComeAndGo({ compose }), 20, PROGRESS)
})

t.test('the checkers catch a holder of the state that is recognized only by the generation that it has heard of', async t => {
  caught(t, votersHandOver({ compose: broken.ignoresHash, reportsLatest: true }), 1000, STEPS_ONCE)
})

t.test('the checkers catch a job that restarts although a member still has some of its steps', async t => {
  caught(t, trainersComeAndGo({ compose: broken.restartsWithoutDonor }), 40, STEPS_ONCE)
})

t.test('the checkers catch a coordinator that waits forever for a trainer to start', async t => {
  const step: typeof coordinatorStep = (state, event, env) => (event.type === 'started' ? [] : coordinatorStep(state, event, env))
  caught(t, startIsLost({ step }), 8, PROGRESS)
})

/** Returns a checker that has seen `a` and `b` apply step 0, `a` alone apply step 1, and then `b` commit another step 1 without `a`. */
function diverged() {
  const checker = new StepsOnce()
  const see = (kind: string, details: Record<string, unknown>) => checker.observe({ time: 0, node: '', kind, details })
  const decide = (generation: number, members: string[], start: number[]) => see('generation', { generation, members, start })
  decide(1, ['a', 'b'], [1])
  for (const trainer of ['a', 'b']) see('resumed', { trainer, generation: 1, state: [1] })
  see('applied', { trainer: 'a', generation: 1, step: 1 })
  decide(2, ['b'], [1])
  see('resumed', { trainer: 'b', generation: 2, state: [1] })
  for (const kind of ['applied', 'committed']) see(kind, { trainer: 'b', generation: 2, step: 1 })
  decide(3, ['a', 'b'], [1, 2])
  return { see, decide }
}

t.test('committed steps may be given up only with the last member that has them', async t => {
  t.throws(() => diverged().decide(4, ['a', 'b'], [1, 1]), /keeps 1 committed steps, although b has 2/, 'a discarded step comes back')
  t.throws(() => diverged().see('resumed', { trainer: 'a', generation: 3, state: [1, 1] }), /not agreed/, 'a skips the copy')
  t.throws(() => diverged().decide(4, ['a'], []), /keeps 0 committed steps, although a has 1/)
  t.doesNotThrow(() => diverged().decide(4, ['a'], [1, 1]), 'b is lost before a has copied its state')
})

t.test('an earlier generation may go on only if the next one took over none of its members', async t => {
  const bothCommit = (members: string[]) => {
    const { see, decide } = diverged()
    decide(4, members, [1, 2])
    for (const generation of [3, 4]) see('committed', { generation, step: 2 })
  }
  t.throws(() => bothCommit(['b']), /step 2 was committed in generations 3 and 4/)
  t.doesNotThrow(() => bothCommit(['c']))
})
