import t from 'tap'
import { awaitsState, HEARTBEAT_TIMEOUT_MS } from '../../../jobs/coordinator/heartbeats.ts'
import type { CoordinatorEffect } from '../../../jobs/coordinator/state.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { proposals, running, World } from './coordinator-world.ts'

t.test('a new coordinator first waits for heartbeats, then requests one trainer for every free slot', async t => {
  const world = new World(['a', 'b', 'c'])
  t.same(world.pass(1400), [], 'nothing is started while running trainers may still report')
  const started = world.pass(300).filter(e => e.type === 'start')
  t.same(started.map(e => e.type === 'start' && e.slot).sort(), ['a/cpu:0', 'b/cpu:0', 'c/cpu:0'])
  t.same(
    world.pass(2000).filter(e => e.type === 'start'),
    []
  )
})

t.test('a new coordinator does not wait for a trainer whose node is dead, but does for one whose node it does not know', async t => {
  const { group } = running(['a', 'b', 'c']).state
  for (const gone of [['c'], []]) {
    const world = new World(['a', 'b'])
    world.step({ type: 'learned', group: group! })
    world.step({ type: 'view', alive: world.nodes, gone, share: world.state.share })
    for (const node of world.nodes) world.heartbeat(node, { generation: 1 })
    world.pass(500)
    t.equal(proposals(world.effects).length, gone.length)
  }
})

t.test('a new coordinator waits longer for a silent trainer whose device is still in use', async t => {
  const { group } = running(['a', 'b', 'c']).state
  const sizesOfGroups = (isFree: boolean, silentSeconds: number) => {
    const world = new World(['a', 'b'])
    const share = { ...world.state.share, slots: world.state.share.slots.map(slot => ({ ...slot, free: isFree })) }
    world.step({ type: 'learned', group: group! })
    world.step({ type: 'view', alive: world.nodes, gone: ['c'], share })
    world.heartbeat('a', { generation: 1 })
    for (let second = 0; second < silentSeconds; second++) {
      world.pass(1000)
      // The queue takes the device of a trainer that the coordinator no longer expects out of the share.
      const slots = share.slots.filter(slot => isFree || slot.node === 'a' || awaitsState(world.state, world.now))
      world.step({ type: 'view', alive: world.nodes, gone: ['c'], share: { ...share, slots } })
      world.heartbeat('a', { generation: 1 })
    }
    world.heartbeat('b', { generation: 1 })
    return proposals(world.effects).map(proposal => proposal.type === 'propose' && proposal.members.length)
  }
  t.same(sizesOfGroups(false, 4), [2])
  t.same(sizesOfGroups(false, 9), [1], 'but not for ever')
  t.same(sizesOfGroups(true, 4), [1], 'and not for one that has released its device')
})

t.test('the first generation waits for all trainers and includes all of them', async t => {
  const world = new World(['a', 'b'])
  world.pass(2000)
  world.heartbeat('a')
  t.same(proposals(world.pass(1000)), [])
  world.heartbeat('b')
  const [proposal] = proposals(world.pass(1000))
  t.match(proposal, { generation: 1, voters: ['a', 'b', 'c'], reason: 'start' })
  t.same(proposal?.type === 'propose' && proposal.members.map(m => m.trainer), ['t-a', 't-b'])
})

t.test('a job of two trainers on three nodes requests two slots, and takes another if a node refuses', async t => {
  const world = new World(['a', 'b', 'c'], { trainers: 2 })
  const started = world.pass(2000).filter(e => e.type === 'start')
  t.equal(started.length, 2)
  const first = started[0]!
  const asked = new Set(started.map(e => e.type === 'start' && e.slot))
  world.step({ type: 'refused', slot: first.type === 'start' ? first.slot : '', reason: 'taken', ineligible: false })
  const next = [...world.view(), ...world.pass(200)].filter(e => e.type === 'start')
  t.equal(next.length, 1)
  t.notOk(asked.has(next[0]?.type === 'start' && next[0].slot))
})

t.test('a death leads to a new generation without the dead trainer at once', async t => {
  const world = running(['a', 'b', 'c'])
  const [proposal] = proposals(world.step({ type: 'gone', trainer: 't-b' }))
  t.match(proposal, { generation: 2, reason: 'lost 1' })
  t.same(proposal?.type === 'propose' && proposal.members.map(m => m.node), ['a', 'c'])
  t.same(proposals(world.pass(1000)), [], 'one proposal at a time')
})

t.test('the trainer of a node that stops cleanly does not count as lost', async t => {
  const world = running(['a', 'b', 'c'])
  t.match(proposals(world.step({ type: 'gone', trainer: 't-b', leaves: true })), [{ generation: 2, reason: /^released 1$/ }])
})

t.test('a trainer is lost if its node is declared dead or its heartbeats stop', async t => {
  const dead = running(['a', 'b', 'c'])
  dead.nodes = ['a', 'b']
  t.match(proposals(dead.view(() => false)), [{ generation: 2, reason: 'lost 1' }])
  const silent = running(['a', 'b', 'c'])
  t.match(proposals(silent.pass(HEARTBEAT_TIMEOUT_MS + 500, ['a', 'b'])), [{ generation: 2, reason: 'lost 1' }])
})

t.test('trainers that join at about the same time are admitted in one generation', async t => {
  const world = running(['a', 'b'])
  world.nodes = ['a', 'b', 'c', 'd']
  world.view(node => node === 'c' || node === 'd')
  t.equal(world.effects.filter(e => e.type === 'start' && (e.node === 'c' || e.node === 'd')).length, 2)
  world.heartbeat('c')
  world.now += 100
  world.heartbeat('d')
  const [proposal] = proposals(world.pass(1000))
  t.match(proposal, { generation: 2, reason: 'joined 2' })
  t.equal(proposal?.type === 'propose' && proposal.members.length, 4)
})

t.test('a restarted process replaces its predecessor in the group', async t => {
  const world = running(['a', 'b'])
  world.step({ type: 'gone', trainer: 't-b' })
  world.decide(proposals(world.effects).at(-1))
  world.heartbeat('b', { suffix: '-2' })
  world.now += 400
  world.heartbeat('b', { suffix: '-2' })
  world.heartbeat('a')
  const [proposal] = proposals(world.pass(300, ['a']))
  t.same(proposal?.type === 'propose' && proposal.members.map(m => m.trainer).sort(), ['t-a', 't-b-2'])
})

t.test('without a majority the job pauses with a message, retries, and continues', async t => {
  const world = running(['a', 'b'])
  world.step({ type: 'gone', trainer: 't-b' })
  const paused = world.step({ type: 'undecided', missing: ['b'], message: 'b is missing' })
  t.match(paused, [{ type: 'phase', phase: 'paused', message: /b is missing/, missing: ['b'] }])
  t.same(world.step({ type: 'undecided', missing: ['b'], message: 'b is missing' }), [], 'said once')
  const [again] = proposals(world.pass(1500, ['a']))
  t.match(again, { generation: 2 })
  world.decide(again)
  t.equal(world.state.phase, 'running')
})

t.test('repeated requests to return to RDMA start a generation that does not blame a channel', async t => {
  const world = running(['a', 'b'])
  const request = { type: 'peerFailure', generation: 1, trainer: 't-a', unreachable: [], reachable: [], reason: 'RDMA works again' }
  const effects = [1, 2, 3].flatMap(() => [...world.step(request as never), ...world.pass(1000)])
  t.match(proposals(effects), [{ generation: 2, reason: 'RDMA works again', members: { length: 2 } }])
})

t.test('a broken channel starts a generation with the same members, but an outdated failure report does not', async t => {
  const world = running(['a', 'b'])
  t.same(proposals(world.step({ type: 'peerFailure', generation: 7 })), [])
  t.same(proposals(world.step({ type: 'peerFailure', generation: 1 })), [], 'the other end may have died: that would be known soon')
  t.match(proposals(world.pass(2500)), [{ generation: 2, reason: 'a channel broke' }])
  const died = running(['a', 'b'])
  died.step({ type: 'peerFailure', generation: 1 })
  t.match(proposals(died.step({ type: 'gone', trainer: 't-b' })), [{ generation: 2, reason: 'lost 1' }], 'one generation, not two')
})

t.test('a trainer that others cannot reach is left out for a while, or until its node restarts', async t => {
  const world = running(['a', 'b', 'c'])
  const missed = { type: 'peerFailure', generation: 1, trainer: 't-c', unreachable: ['t-a', 't-b'], reason: 'set the clocks' } as const
  const effects = world.report(missed)
  t.match(effects[0], { type: 'warn', message: /^evicted c: .* the other hosts \(set the clocks\).*--bulk-ports/ })
  t.match(effects[1], { type: 'dismiss', trainer: 't-c' })
  const [proposal] = proposals(effects)
  t.match(proposal, { generation: 2, members: [{ trainer: 't-a' }, { trainer: 't-b' }] })
  world.decide(proposal)
  t.same(world.step(missed), [], 'the others complain of it, too')
  const starts = () => world.effects.filter(e => e.type === 'start' && e.node === 'c').length
  const before = starts()
  world.view()
  world.pass(1000)
  world.view()
  t.equal(starts(), before)
  const nodes = world.nodes
  world.nodes = nodes.filter(node => node !== 'c')
  world.view()
  world.nodes = nodes
  world.view()
  t.equal(starts(), before + 1)
})

t.test('a coordinator that has moved proposes nothing while all members are alive', async t => {
  const old = running(['a', 'b', 'c'])
  const world = new World(['a', 'b', 'c'])
  world.step({ type: 'learned', group: old.state.group! })
  for (const node of ['a', 'b', 'c']) world.heartbeat(node, { generation: 1 })
  t.same(proposals(world.pass(3000)), [])
  t.equal(world.state.group?.generation, 1)
  t.same(
    world.effects.filter(e => e.type === 'start'),
    []
  )
})

t.test('a job whose data is on no node fails with the reason instead of waiting forever', async t => {
  const world = new World(['a'])
  world.pass(2000)
  world.view(() => false)
  t.match(world.step({ type: 'refused', slot: 'a/cpu:0', reason: 'no such folder', ineligible: true }), [
    { type: 'fail', message: 'no such folder' }
  ])
})

t.test('an asynchronous job starts once its initial trainers are ready, and later trainers join it', async t => {
  const world = new World(['a', 'b'], { strategy: 'gossip' }, false)
  world.pass(2000)
  world.heartbeat('a')
  world.heartbeat('b')
  world.pass(1000)
  t.same(world.state.initial, ['t-a', 't-b'])
  t.same(proposals(world.effects), [], 'no agreement is needed')
  world.step({ type: 'gone', trainer: 't-b' })
  world.nodes = ['a', 'c']
  world.view()
  world.heartbeat('c')
  world.pass(100)
  world.heartbeat('c', { generation: 1 })
  world.pass(100)
  t.same(
    world.effects.filter(e => e.type === 'members').map(e => ({ ...e, members: e.members.map(m => m.trainer) })),
    [
      { type: 'members', members: ['t-a', 't-b'], reason: 'start' },
      { type: 'members', members: ['t-a'], reason: 'lost 1' },
      { type: 'members', members: ['t-a', 't-c'], reason: 'joined 1' }
    ],
    'the trainers are reported once'
  )
  const elsewhere = new World(['a', 'b', 'c'], { strategy: 'gossip' }, false)
  elsewhere.heartbeat('a', { generation: 1 })
  elsewhere.heartbeat('c')
  elsewhere.pass(2000)
  t.same(elsewhere.state.initial, [], 'a job that an earlier activation started has no initial members')
  elsewhere.step({ type: 'gone', trainer: 't-a' })
  elsewhere.step({ type: 'gone', trainer: 't-c' })
  elsewhere.nodes = ['b']
  elsewhere.view()
  elsewhere.heartbeat('b')
  elsewhere.pass(3000)
  t.same(elsewhere.state.initial, ['t-b'], 'if all holders of the state are gone, the survivors start over')
})

t.test('a job that gets fewer slots shrinks in one generation, and then stops the other trainers', async t => {
  const world = running(['a', 'b', 'c'])
  world.most = 2
  const [proposal] = proposals(world.view(() => false))
  t.match(proposal, { generation: 2, reason: 'released 1' })
  t.same(proposal?.type === 'propose' && proposal.members.map(m => m.node), ['a', 'b'])
  t.same(
    world.effects.filter(e => e.type === 'dismiss'),
    [],
    'its group needs it until the next is decided'
  )
  world.decide(proposal)
  t.match(
    world.pass(300).filter(e => e.type === 'dismiss'),
    [{ node: 'c', slot: 'c/cpu:0', trainer: 't-c' }]
  )
  world.heartbeat('c', { generation: 1 })
  t.notOk(world.state.trainers.has('t-c'), 'what it still says counts no more')
  world.step({ type: 'stayed', trainer: 't-c' })
  t.same(
    [...world.heartbeat('c', { generation: 1 }), ...world.pass(200)].filter(e => e.type === 'dismiss'),
    [],
    'the plan may not have seen it yet'
  )
  const again = world.pass(300)
  t.equal(again.filter(e => e.type === 'dismiss').length, 1, 'its node could not be asked: it is asked again')
})

t.test('a trainer that hands over its state stays known to the others until it has exited', async t => {
  const world = new World(['a', 'b'], { strategy: 'gossip' }, false)
  for (const node of world.nodes) world.heartbeat(node, { generation: 1 })
  world.pass(2000)
  world.most = 1
  const dismissed = () => world.effects.splice(0).filter(e => e.type === 'dismiss')
  world.view(() => false)
  t.match(dismissed(), [{ node: 'b', slot: 'b/cpu:0', trainer: 't-b' }])
  world.pass(3000)
  t.same(dismissed(), [], 'it is asked once')
  t.ok(world.state.trainers.has('t-b'))
  world.step({ type: 'stayed', trainer: 't-b' })
  world.pass(200)
  t.equal(dismissed().length, 1, 'its node could not be asked: it is asked again')
  world.step({ type: 'gone', trainer: 't-b' })
  world.heartbeat('b', { generation: 1 })
  t.same([...world.state.trainers.keys()], ['t-a'], 'what it still says counts no more')
})

t.test('a preempted job stops its trainers at once, and starts its next generation with all of them when it gets slots again', async t => {
  const world = running(['a', 'b'], { trainers: 2 })
  world.most = 0
  t.match(
    world.view(() => false),
    [{ type: 'phase', phase: 'waiting' }, { type: 'requeue' }]
  )
  world.most = 2
  t.same([...world.view(() => false), ...world.pass(500)], [], 'it is ended first')
  world.step({ type: 'requeued', slots: ['a/cpu:0', 'b/cpu:0'] })
  world.heartbeat('a', { generation: 1 })
  t.equal(world.state.trainers.size, 0)
  t.same(
    world.view(node => node === 'a').filter(e => e.type === 'start'),
    [],
    'one of two is free: it waits for both'
  )
  t.equal(world.view().filter(e => e.type === 'start').length, 2)
  world.heartbeat('a', { suffix: '-2' })
  t.same(proposals(world.pass(1000, [])), [])
  const [proposal] = proposals([...world.heartbeat('b', { suffix: '-2' }), ...world.pass(200, [])])
  t.match(proposal, { generation: 2, reason: 'lost 2, joined 2' })
})

t.test('a job that has started fails only when every device has failed it three times without progress', async t => {
  const world = running(['a', 'b'])
  const refuse = (node: string) =>
    world.step({ type: 'refused', slot: `${node}/cpu:0`, reason: `${node}: out of memory`, ineligible: true })
  for (const node of ['a', 'b', 'a', 'b', 'a']) t.same(refuse(node), [])
  world.heartbeat('b', { generation: 1, step: 7 })
  for (const node of ['b', 'a', 'b', 'a', 'b']) t.same(refuse(node), [], 'it has made a step since')
  world.heartbeat('b', { suffix: '-2', generation: 1, step: 7 })
  t.match(refuse('a'), [{ type: 'fail', message: 'a: out of memory' }], 'what is trained again is no progress')

  const partitioned = running(['a', 'b'])
  partitioned.heartbeat('b', { generation: 1, step: 7 })
  partitioned.nodes = ['a']
  partitioned.view()
  for (let i = 0; i < 9; i++) {
    const effects = partitioned.step({ type: 'refused', slot: 'a/cpu:0', reason: 'out of memory', ineligible: true })
    t.same(effects, [], 'the node that brought it so far may come back')
  }
})

t.test('restarts that are too rare for a node to give up a device still count as failures of a job without steps', async t => {
  const world = running(['a'])
  world.state.idles = true
  const effects: CoordinatorEffect[] = []
  for (let i = 0; i < 18; i++) {
    t.same(effects, [])
    world.heartbeat('a', { suffix: `-${i}` })
    const told = world.step({ type: 'gone', trainer: `t-a-${i}`, reason: 'no space left on device' })
    effects.push(...told.filter(e => e.type === 'dismiss' || e.type === 'fail'))
  }
  t.match(effects, [
    { type: 'dismiss', slot: 'a/cpu:0', trainer: 't-a-17' },
    { type: 'fail', message: 'no space left on device' }
  ])
})

t.test('a new coordinator does not fail a job while the nodes that trained it are away', async t => {
  const world = running(['a'])
  world.nodes = ['b']
  world.view()
  for (let i = 0; i < 9; i++) t.same(world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'no such folder', ineligible: true }), [])
})

t.test('a channel that broke before the coordinator moved is reported again', async t => {
  const world = new World(['a', 'b'])
  world.step({ type: 'learned', group: running(['a', 'b']).state.group! })
  for (const node of ['a', 'b']) world.heartbeat(node, { generation: 1, broken: node === 'a' })
  t.same(proposals(world.pass(1000)), [])
  t.match(proposals(world.pass(2500)), [{ generation: 2, reason: 'a channel broke' }])
})

t.test('voters are replaced while it is still known which of them left', async t => {
  const left = running(['a', 'b'])
  left.state.group = { ...left.state.group!, voters: ['a', 'b', 'c'] }
  t.match(proposals(left.step({ type: 'view', alive: ['a', 'b'], left: ['c'], share: left.state.share })), [
    { generation: 2, reason: 'a voter left' }
  ])
  const few = running(['a', 'b'])
  few.state.group = { ...few.state.group!, voters: ['a', 'b', 'c', 'd', 'e'] }
  t.same(proposals(few.step({ type: 'view', alive: ['a', 'b'], left: ['c'], share: few.state.share })), [], 'd and e may be back first')
  few.step({ type: 'view', alive: ['a', 'b'], left: [], share: few.state.share })
  t.same(few.state.left, ['c'], 'though membership forgets it')
})

t.test('a job that the queue has seen start is not treated as new', async t => {
  const world = running(['a'])
  world.begun = true
  world.view()
  for (let i = 0; i < 2; i++) t.same(world.step({ type: 'refused', slot: 'a/cpu:0', reason: 'out of memory', ineligible: true }), [])
  t.match(world.step({ type: 'refused', slot: 'a/cpu:0', reason: 'out of memory', ineligible: true }), [{ type: 'fail' }])
})

t.test('a job fails at once when every device is certain to be unable to run it', async t => {
  const world = running(['a', 'b'])
  const refuse = (node: string) =>
    world.step({ type: 'refused', slot: `${node}/cpu:0`, reason: 'too small', ineligible: true, certain: true })
  t.same(refuse('a'), [])
  t.match(refuse('b'), [{ type: 'fail', message: 'too small' }])
})

t.test('an asynchronous job that trained under another coordinator does not fail for half an hour', async t => {
  const world = new World(['b'], { strategy: 'gossip', trainers: 1 }, false)
  world.begun = true
  world.view()
  const refuse = () => world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'no such folder', ineligible: true })
  for (let i = 0; i < 29; i++) t.same(refuse(), [])
  t.match(refuse(), [{ type: 'fail', message: 'no such folder' }])
})

t.test('a job does not wait for slow nodes if it already has its minimum number of trainers', async t => {
  const first = (spec: Partial<JobSpec>) => {
    const world = new World(['a', 'b', 'c'], spec)
    world.pass(2000)
    for (const node of ['a', 'b']) world.heartbeat(node)
    return proposals(world.pass(8000, ['a', 'b'])).length
  }
  t.equal(first({ trainers: 'all' }), 1)
  t.equal(first({ trainers: { min: 2, max: 3 } }), 1)
  t.equal(first({ trainers: { min: 3, max: 4 } }), 0)
  t.equal(first({ trainers: 'all', scaleLr: true }), 0, 'its rate goes by how many begin')
})

t.test('a job starts without a trainer that installs packages, unless it needs that one', async t => {
  const founders = (spec: Partial<JobSpec>, installs: boolean) => {
    const world = new World(['a', 'b'], spec)
    world.heartbeat('a')
    for (let i = 0; i < 100; i++) {
      world.heartbeat('b', { ready: false, installs })
      world.pass(100, ['a'])
    }
    return world.effects.flatMap(effect => (effect.type === 'propose' ? effect.members.map(({ node }) => node) : []))
  }
  t.same(founders({ trainers: 'all' }, true), ['a'])
  t.same(founders({ trainers: 'all' }, false), [])
  t.same(founders({ trainers: 2 }, true), [])
  t.same(founders({ trainers: 'all', scaleLr: true }, true), [])
})

t.test('a device that keeps failing a job is retried less and less often, once the job has progress to lose', async t => {
  const pauses = (world: World) =>
    Array.from({ length: 6 }, () => {
      world.step({ type: 'refused', slot: 'b/cpu:0', reason: 'out of memory', ineligible: true })
      return (world.state.refused.get('b/cpu:0')! - world.now) / 60_000
    })
  t.same(pauses(running(['a'])), [1, 1, 1, 2, 4, 8])
  const begins = new World(['a', 'b'], { trainers: 2 })
  begins.heartbeat('a')
  t.same(pauses(begins), [1, 1, 1, 1, 1, 1])
})
