import t from 'tap'
import { proposals, running, type World } from './coordinator-world.ts'

/** Returns a job on `a`, `b` and `c` whose trainers are in a step, while one on `d` is ready to join. */
function withJoiner(): World {
  const world = running(['a', 'b', 'c'])
  for (const node of world.nodes) world.heartbeat(node, { generation: 1, paused: false })
  world.nodes.push('d', 'e')
  world.view(() => false)
  world.heartbeat('d')
  return world
}

const pause = (world: World, ...nodes: string[]) => proposals(nodes.flatMap(node => world.heartbeat(node, { generation: 1, paused: true })))

t.test('the vote on a join waits until all members have paused, and admits all who are ready by then', async t => {
  const world = withJoiner()
  t.same(proposals(world.pass(60_000)), [])
  t.equal(world.state.pausing, 1)
  world.heartbeat('e')
  world.pass(500)
  t.same(pause(world, 'a', 'b'), [])
  t.match(pause(world, 'c'), [{ reason: 'joined 2' }])
})

t.test('a trainer that has only just become ready does not waste the pause', async t => {
  const world = withJoiner()
  world.pass(500)
  world.heartbeat('e')
  t.match(pause(world, 'a', 'b', 'c'), [{ reason: 'joined 2' }])
})

t.test('a joiner waits some seconds for one that is still loading', async t => {
  const world = withJoiner()
  world.heartbeat('e', { ready: false })
  world.pass(2000, ['a', 'b', 'c', 'd'])
  t.equal(world.state.pausing, 0)
  world.pass(2000, ['a', 'b', 'c', 'd'])
  t.equal(world.state.pausing, 1)
})

t.test('a loss does not wait for the pause, and a pause ends although its joiner has died', async t => {
  const [first, second] = [withJoiner(), withJoiner()]
  for (const world of [first, second]) world.pass(500)
  t.match(proposals(first.step({ type: 'gone', trainer: 't-a' })), [{ reason: 'lost 1, joined 1' }])
  second.step({ type: 'gone', trainer: 't-d' })
  t.match(pause(second, 'a', 'b', 'c'), [{ reason: 'a joining trainer was lost' }])
})

t.test('with local steps, a loss is voted on at once, but a join waits until all members have ended their round', async t => {
  const [joined, lost, gone] = [withJoiner(), withJoiner(), withJoiner()]
  const report = (world: World, round: 'open' | 'closed', ...nodes: string[]) =>
    proposals([
      ...nodes.flatMap(node => world.heartbeat(node, { generation: 1, paused: undefined, round })),
      ...world.step({ type: 'tick' })
    ])
  for (const world of [joined, lost, gone]) {
    world.pass(500)
    world.state.pausing = 0
    t.same([report(world, 'open', 'a', 'b', 'c'), world.state.pausing], [[], 1])
  }
  t.same(report(joined, 'closed', 'a', 'b'), [])
  t.match(report(joined, 'closed', 'c'), [{ reason: 'joined 1' }])
  t.match(proposals(lost.step({ type: 'gone', trainer: 't-a' })), [{ reason: /^lost 1$/ }])
  gone.step({ type: 'gone', trainer: 't-d' })
  t.match(report(gone, 'closed', 'a', 'b', 'c'), [{ reason: 'a joining trainer was lost' }])
})
