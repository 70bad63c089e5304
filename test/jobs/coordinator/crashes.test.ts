import t from 'tap'
import type { CoordinatorEffect } from '../../../jobs/coordinator/state.ts'
import { proposals, running, World } from './coordinator-world.ts'

let lives = 0

/** Starts a trainer on a node, lets it report these steps half a second apart, and crashes it. */
function crash(world: World, node: string, ...steps: number[]): CoordinatorEffect[] {
  const suffix = `-${++lives}`
  for (const step of steps) {
    world.heartbeat(node, { suffix, generation: 1, step })
    world.now += 500
  }
  world.state.starting.clear()
  const effects = world.step({ type: 'gone', trainer: `t-${node}${suffix}`, reason: 'segmentation fault' })
  return effects.filter(({ type }) => type === 'dismiss' || type === 'fail')
}

t.test('three crashes at one step fail a job with the cause, although each heartbeat before them shows a later step', async t => {
  const world = running(['a'])
  t.same([crash(world, 'a', 10, 50), crash(world, 'a', 10, 53)], [[], []])
  t.same(crash(world, 'a', 10, 56), [{ type: 'fail', message: 'the job crashed 3 times soon after step 56: segmentation fault' }])
})

t.test('a job that gets further after each crash never fails', async t => {
  const world = running(['a'])
  for (let step = 0; step < 1000; step += 50) t.same(crash(world, 'a', ...[1, 2, 3, 4, 5].map(i => step + 10 * i)), [])
})

t.test('a job tries a second node before it fails, because the first may be at fault', async t => {
  const world = running(['a', 'b', 'c'], { trainers: 1 })
  world.state.trainers.clear()
  const attempts = ['a', 'a', 'a', 'b', 'b', 'b'].map(node => crash(world, node, 50).map(({ type }) => type))
  t.same(attempts, [[], [], ['dismiss'], [], [], ['fail']])
})

t.test('a job does not fail while a trainer that has not crashed is still loading, or while its other nodes are away', async t => {
  const loading = running(['a', 'b', 'c'])
  for (const node of ['a', 'a', 'a', 'b', 'b', 'b']) {
    loading.heartbeat('c', { ready: false })
    t.notOk(crash(loading, node, 0).some(({ type }) => type === 'fail'))
  }
  const cutOff = running(['a', 'b', 'c'])
  cutOff.nodes = ['a']
  cutOff.view()
  for (let i = 0; i < 10; i++) t.same(crash(cutOff, 'a', 50), [])
})

t.test('a job that waits because its devices have failed it says so', async t => {
  const world = running(['a'])
  world.step({ type: 'refused', slot: 'a/cpu:0', reason: 'the disk is full', ineligible: true })
  world.view()
  t.match(world.state, { phase: 'waiting', message: 'waits to try again after a failure: the disk is full' })
})

t.test('a trainer that stays out is not called lost', async t => {
  const world = running(['a', 'b'], { trainers: 2 })
  world.pass(60_000)
  world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'timm differs', ineligible: true })
  t.match(proposals(world.pass(3000)), [{ type: 'propose', reason: /^released 1$/ }])
})

t.test('a job that cannot start without a device says so, and waits only if it was told to', async t => {
  const refuse = (nodes: string[], wait: boolean) => {
    const world = new World(nodes, { trainers: 2, wait })
    world.pass(2000)
    world.view()
    const effects = world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'timm differs', ineligible: true })
    world.step({ type: 'view', alive: nodes, share: { ...world.state.share, slots: [] } })
    return { effects, message: world.state.message }
  }
  t.match(refuse(['a', 'b'], false).effects, [{ type: 'fail', message: /^timm differs; .* cannot start without b\/cpu:0/ }])
  t.same(refuse(['a', 'b'], true), {
    effects: [],
    message: 'waits to try again, since the job needs 2 devices and cannot start without b/cpu:0: timm differs'
  })
  t.same(refuse(['a', 'b', 'c'], false).effects, [])
})
