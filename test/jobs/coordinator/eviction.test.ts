import * as fc from 'fast-check'
import t from 'tap'
import { chooseEvicted, probeTargets } from '../../../jobs/coordinator/eviction.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import { testSeed } from '../../seed.ts'
import { proposals, running, type World } from './coordinator-world.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

/** A trainer such as `a1` runs on node `a`. The trainers in `from` hold the job's state. */
function group(trainers: string[], from: string[] = []): GroupRecord {
  const members = trainers.map(trainer => ({ trainer, node: trainer[0]!, slot: `${trainer[0]}/${trainer}`, endpoints: [] }))
  return { members, resume: { step: 0, epoch: 0, position: 0, hash: '', from } } as unknown as GroupRecord
}

const without = (record: GroupRecord, trainer: string, unreachable: string[], reachable: string[] = []) =>
  chooseEvicted(record, { trainer, unreachable, reachable }).map(m => m.trainer)

t.test('a trainer that holds the state is not evicted, whichever side reports the failure', async t => {
  const record = group(['a1', 'a2', 'b1', 'c1', 'c2'], ['a1', 'a2', 'b1'])
  t.same(without(record, 'a1', ['c1', 'c2']), ['c1', 'c2'])
  t.same(without(record, 'c1', ['a1']), ['c1', 'c2'])
  t.same(without(record, 'c2', ['a1', 'a2', 'b1']), ['c1', 'c2'])
})

t.test('the node that cannot reach several others is evicted, and two nodes agree on which of them is', async t => {
  const record = group(['a1', 'b1', 'b2', 'c1'])
  t.same(without(record, 'a1', ['b1', 'b2', 'c1']), ['a1'])
  t.same(without(record, 'b1', ['a1']), ['b1', 'b2'])
  t.same(without(record, 'a1', ['b1', 'b2']), ['b1', 'b2'])
})

t.test('an eviction never removes all trainers, and ignores trainers outside the group', async () => {
  const names = fc.subarray(['a1', 'a2', 'b1', 'b2', 'c1', 'x1'])
  await fc.assert(
    fc.property(
      fc.subarray(['a1', 'a2', 'b1', 'b2', 'c1'], { minLength: 1 }),
      names,
      names,
      names,
      fc.constantFrom('a1', 'b2', 'x1'),
      (all, from, missed, reached, by) => {
        const out = without(group(all, from), by, missed, reached)
        const inside = all.includes(by) && missed.some(m => m !== by && all.includes(m))
        return inside ? out.length > 0 && out.length < all.length : out.length === 0
      }
    ),
    { seed }
  )
})

t.test('a reporter that reaches a third node stays, whatever its name', async t => {
  const all = ['a1', 'a2', 'b1', 'c1']
  t.same(without(group(all, all), 'c1', ['a1'], ['b1']), ['a1', 'a2'])
  t.same(without(group(all, ['a1', 'b1']), 'c1', ['a1'], ['b1']), ['a1', 'a2'], 'even while it is still copying the state')
  t.same(without(group(all, ['a1']), 'c1', ['a1'], ['b1']), ['c1'], 'but the only copy of the state is never evicted')
})

/** Lets time pass while the given trainers send heartbeats, and returns the effects. */
function pass(world: World, ms: number, probed: Record<string, boolean>) {
  const from = world.effects.length
  for (const end = world.now + ms; world.now < end; world.now += 500) {
    for (const [name, passed] of Object.entries(probed)) world.heartbeat(name[0]!, { suffix: name.slice(1), probed: passed })
    world.view()
  }
  return world.effects.slice(from)
}

t.test('an evicted host is tried again within seconds, and joins only when its probes pass', async t => {
  const world = running(['a', 'b', 'c'])
  const healthy = { b: false, c: false }
  const evict = (trainer: string) => {
    const report = { trainer: 't-c', unreachable: [trainer], reachable: ['t-b'], reason: 'stalled' }
    // The generation has usually changed by the time the probes are over.
    const effects = world.report({ type: 'peerFailure', generation: 0, ...report })
    t.match(effects[0], { type: 'warn', message: /^evicted a: it cannot exchange gradients with the other hosts \(stalled\)/ })
    world.decide(proposals(effects)[0])
  }
  const starts = (ms: number) => pass(world, ms, healthy).filter(e => e.type === 'start').length
  pass(world, 500, { a: false, ...healthy })
  evict('t-a')
  t.equal(starts(3500), 1)

  t.same(proposals(pass(world, 900_000, { a2: false, ...healthy })), [], 'a host that is still broken does not disturb the job')
  t.match(probeTargets(world.state, 'a/cpu:0'), [{ trainer: 't-c' }, { trainer: 't-b' }])
  const [back] = proposals(pass(world, 1000, { a2: true, ...healthy }))
  t.match(back, { reason: 'joined 1' })
  t.equal(probeTargets(world.state, 'a/cpu:0'), undefined)
  world.decide(back)

  evict('t-a2')
  t.same([starts(7000), starts(3000)], [0, 1], 'a host that fails again waits longer')
})

t.test('between two hosts, the message says that either may be at fault', async t => {
  const effects = running(['a', 'b']).report({ type: 'peerFailure', generation: 1, trainer: 't-a', unreachable: ['t-b'], reachable: [] })
  t.match(effects[0], { message: /^evicted b: it cannot exchange gradients with a, and either host may be at fault/ })
})

t.test('a power cut that is detected late evicts no healthy host', async t => {
  const world = running(['a', 'b', 'c'])
  // On an overloaded machine, the probe of a healthy host fails too.
  world.step({ type: 'peerFailure', generation: 1, trainer: 't-b', unreachable: ['t-a', 't-c'], reachable: [] })
  world.step({ type: 'peerFailure', generation: 1, trainer: 't-c', unreachable: ['t-a'], reachable: [] })
  t.match(proposals(world.pass(7000, ['b', 'c'])), [{ members: [{ node: 'b' }, { node: 'c' }], reason: 'lost 1' }])
  t.notOk(world.effects.some(({ type }) => type === 'warn' || type === 'dismiss'))
})

t.test('a trainer whose state is being overwritten does not count as a holder', async t => {
  const world = running(['a', 'b'])
  Object.assign(world.state.group!.resume, { step: 7, from: ['t-b'] })
  world.heartbeat('a', { generation: 1, step: 7, lacksState: true })
  const effects = world.report({ type: 'peerFailure', generation: 1, trainer: 't-a', unreachable: ['t-b'], reachable: [] })
  t.match(effects[0], { message: /^evicted a/ })
})
