import t from 'tap'
import { proposals, running, World } from './coordinator-world.ts'

const requeues = (effects: { type: string }[]) => effects.filter(e => e.type === 'requeue').length

t.test('a trainer that the plan does not know yet is not stopped', async t => {
  for (const synchronous of [true, false]) {
    const world = new World(['a'], { trainers: 1 }, synchronous)
    world.most = 0
    world.view(() => false)
    world.pass(2000, [])
    t.equal(requeues([...world.heartbeat('a', { generation: 1 }), ...world.pass(200)]), 0)
    world.most = 1
    t.equal(requeues([...world.view(() => false), ...world.pass(1000)]), 0)
    world.most = 0
    t.equal(requeues([...world.view(() => false), ...world.pass(1000)]), 1, 'what others are to have is given back')
  }
})

t.test('trainers that appear while others are being preempted keep running', async t => {
  const world = new World(['a', 'b'], { trainers: 2 }, false)
  world.view(() => false)
  world.pass(2000, [])
  world.heartbeat('a', { generation: 1 })
  world.most = 0
  t.equal(requeues([...world.view(() => false), ...world.pass(500)]), 1)
  world.heartbeat('b', { generation: 1 })
  world.most = 2
  world.view(() => false)
  world.step({ type: 'requeued', slots: ['a/cpu:0'] })
  world.heartbeat('a', { generation: 1 })
  t.same([...world.state.trainers.keys()], ['t-b'])
})

t.test('a job that has trained does not fail because the nodes that can run it are away', async t => {
  for (const begun of [true, false]) {
    const world = new World(['b'], { trainers: 'all' }, false)
    world.begun = begun
    world.view()
    world.pass(2000, [])
    const effects = world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'b has no such data', ineligible: true })
    t.same(
      effects.map(e => e.type),
      begun ? [] : ['fail']
    )
  }
})

t.test('a node may take its time to fetch a large model before it starts a trainer', async t => {
  const world = new World(['a'], { trainers: 1 }, false)
  const starts = (ms: number) => world.pass(ms).filter(e => e.type === 'start').length
  t.equal(starts(2000), 1)
  t.equal(starts(100_000), 0)
  world.step({ type: 'started', slot: 'a/cpu:0' })
  t.equal(starts(20_000), 0)
  t.equal(starts(20_000), 1, 'a process that never sent a heartbeat is replaced')
})

t.test('trainers that were frozen for a generation that was never decided do not stay frozen', async t => {
  const world = running(['a', 'b'])
  t.same(proposals(world.pass(3000)), [])
  world.heartbeat('a', { generation: 1, fence: 2 })
  t.match(proposals(world.step({ type: 'tick' })), [{ generation: 2, reason: 'an earlier vote was not completed' }])
})

t.test('a trainer whose device goes to another job hands over its state first', async t => {
  const world = running(['a'], { trainers: 1 })
  world.heartbeat('a', { generation: 1, step: 70 })
  world.nodes = ['b', 'a']
  world.view(node => node === 'b')
  world.heartbeat('b')
  const [both] = proposals(world.pass(1000))
  t.match(both, { members: [{ node: 'a' }, { node: 'b' }], reason: 'joined 1' })
  world.decide(both)
  world.state.group!.resume = { step: 70, epoch: 0, position: 0, hash: 'h', from: ['t-a'] }
  t.same(proposals(world.pass(1000)), [], 'b is yet to take it over')
  world.heartbeat('b', { generation: 2, step: 70 })
  t.match(proposals(world.step({ type: 'tick' })), [{ members: [{ node: 'b' }], reason: 'released 1' }])

  const alone = new World(['a'], { trainers: 1 }, false)
  alone.view(() => false)
  alone.pass(2000, [])
  alone.heartbeat('a', { generation: 1 })
  alone.nodes = ['b', 'a']
  alone.view(node => node === 'b')
  alone.heartbeat('b')
  const ends = (ms: number) => alone.pass(ms).filter(e => e.type === 'dismiss')
  t.same(ends(2000), [])
  alone.heartbeat('b', { generation: 1 })
  t.match(ends(1000), [{ node: 'a' }])
})

t.test('an asynchronous job continues without a trainer that can reach no other', async t => {
  const world = new World(['a', 'b', 'c'], { trainers: 'all' }, false)
  world.view(() => false)
  world.pass(2000, [])
  for (const node of ['a', 'b']) world.heartbeat(node, { generation: 1 })
  world.heartbeat('c')
  world.pass(500)
  const report = { type: 'peerFailure', generation: 1, trainer: 't-c', unreachable: ['t-a', 't-b'], reason: 'timed out' } as const
  const effects = world.report(report)
  t.match(effects, [
    { type: 'warn', message: /^evicted c: .*\(timed out\)/ },
    { type: 'dismiss', node: 'c' }
  ])
  t.same([...world.state.trainers.keys()], ['t-a', 't-b'])
})

t.test('a script that moves to another node is stopped before it starts there, so that its last snapshot counts', async t => {
  const world = running(['a'], { trainers: 1 })
  world.state.runsScript = true
  const share = { slots: [{ node: 'b', device: 'cpu:0', free: true }], fit: ['b/cpu:0'] }
  const types = (effects: { type: string }[]) => effects.map(({ type }) => type).filter(type => type !== 'phase')
  t.same(types([...world.step({ type: 'view', alive: ['a', 'b'], share }), ...world.pass(1000)]), ['requeue'])
  t.same(types(world.step({ type: 'requeued', slots: ['a/cpu:0'] })), ['start'])
})

t.test('a job whose nodes are workers starts with their leaders, and is saved when only followers may stay', async t => {
  const world = new World(['a'], { trainers: 2 }, false)
  const give = (...devices: string[]) => {
    const slots = devices.map(device => ({ node: 'a', device, free: false }))
    return world.step({ type: 'view', alive: ['a'], share: { slots, fit: ['a/cpu:0', 'a/cpu:1'] } })
  }
  const beat = (device: string, follows: boolean, generation = 0) => {
    const member = { trainer: device, node: 'a', slot: `a/${device}`, endpoints: [] }
    return world.step({ type: 'heartbeat', member, follows, generation, ready: true, progress: { step: 0, epoch: 0, position: 0 } })
  }
  give('cpu:0', 'cpu:1')
  world.pass(2000, [])
  beat('cpu:0', true)
  t.match(beat('cpu:1', false), [{ type: 'phase' }, { type: 'members', members: [{ trainer: 'cpu:0' }, { trainer: 'cpu:1' }] }])
  t.same(world.state.initial, ['cpu:1'])
  beat('cpu:1', false, 1)
  t.equal(requeues(world.pass(1000, [])), 0)
  t.equal(requeues(give('cpu:0')), 1)
})

t.test('a job whose trainer is too busy to report does not say that it waits for devices', async t => {
  for (const isOwn of [true, undefined]) {
    const world = running(['a'], { trainers: 1 })
    const share = { slots: [{ node: 'a', device: 'cpu:0', free: false, isOwn }], fit: ['a/cpu:0'] }
    const effects = [...world.step({ type: 'view', alive: ['a'], share }), ...world.pass(10_000, [])]
    t.equal(
      effects.some(({ phase }) => phase === 'waiting'),
      !isOwn
    )
  }
})
