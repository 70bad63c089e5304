// starts processes
// The line above gives this file its own process, because it counts all arenas of that process.
import { setImmediate } from 'node:timers/promises'
import t from 'tap'
import { arenaBytes } from '../../../cli/doctor/arena-memory.ts'
import { arenasAvailable } from '../../../native/index.ts'
import { createArenas, resizeOptimizer } from '../../../training/engines/arenas.ts'
import { SharedState } from '../../../training/engines/shared-state.ts'

const FLOATS = 2 ** 19
const options = { skip: !arenasAvailable || process.platform !== 'linux' }
const allocatedArenas = () => arenaBytes([process.pid]) / (4 * FLOATS)

function trainerIn(folder: string | undefined, maxWaitMs?: number) {
  const arenas = createArenas({ parameters: FLOATS, statistics: 0, optimizer: 0 }, { parameters: true, gradients: true })
  const shared = new SharedState({ folder, maxWaitMs, arenas: () => arenas, afterRequests: close => close(), invalidate() {} })
  const store = async (value: number) => {
    if (await shared.claim('parameters', FLOATS, String(value))) return 'found'
    await setImmediate()
    arenas.parameters.fill(value)
    shared.written()
    return 'written'
  }
  const write = (value: number) => async (isThere: boolean) => {
    if (isThere) return
    resizeOptimizer(arenas, FLOATS)
    arenas.parameters.fill(value)
    await setImmediate()
    arenas.optimizer.fill(value)
  }
  return { arenas, shared, store, write }
}

t.test('equal states take the memory of one, until their last trainer has taken a step', { ...options }, async t => {
  const folder = t.testdir()
  const trainers = [1, 2, 3, 4].map(() => trainerIn(folder))
  const outcomes = await Promise.all(trainers.map(({ store }) => store(5)))
  t.same(outcomes.sort(), ['found', 'found', 'found', 'written'])
  t.equal(allocatedArenas(), 1)
  const [first, ...others] = trainers
  await first.store(6)
  t.equal(first.arenas.parameters.at(-1), 6)
  for (const { arenas, shared } of others) {
    t.same([arenas.parameters.at(-1), allocatedArenas()], [5, 2])
    shared.release()
  }
  first.shared.release()
  t.equal(allocatedArenas(), 0)
})

t.test('one trainer receives a state for all, and another takes over if it fails halfway', { ...options }, async t => {
  const folder = t.testdir()
  const [failing, ...others] = [1, 2, 3].map(() => trainerIn(folder))
  const failure = failing.shared.receive({ key: 'state' }, async () => {
    await failing.write(1)(false)
    throw new Error('the donor has died')
  })
  await Promise.all([t.rejects(failure), ...others.map(({ shared, write }) => shared.receive({ key: 'state' }, write(2)))])
  failing.shared.release()
  t.equal(allocatedArenas(), 2)
  for (const { arenas } of others) t.same([arenas.parameters.at(-1), arenas.optimizer.at(-1)], [2, 2])
})

t.test('a joiner finds a state by its hash, and its repair leaves that of the others alone', { ...options }, async t => {
  const folder = t.testdir()
  const [member, joiner] = [1, 2].map(() => trainerIn(folder))
  const hashed = { step: 7, hash: 'abcd' }
  await member.shared.receive({ key: 'checkpoint' }, member.write(3))
  member.shared.noteHash(hashed, { ...member.arenas })
  await joiner.shared.receive({ key: 'join', hashed }, joiner.write(Number.NaN))
  await joiner.shared.receive({ key: 'repair', keepsValues: true }, async () => void joiner.arenas.optimizer.fill(4, 0, 1))
  t.same([...joiner.arenas.optimizer.subarray(0, 2), member.arenas.optimizer[0]], [4, 3, 3])
})

t.test('a trainer makes its own copy if another hangs in its one, or if it may share no memory', { ...options }, async t => {
  const folder = t.testdir()
  await trainerIn(folder).shared.claim('parameters', FLOATS, '5')
  for (const { store } of [trainerIn(folder, 50), trainerIn(undefined), trainerIn(undefined)]) t.equal(await store(5), 'written')
})
