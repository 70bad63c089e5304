import t from 'tap'
import { proposals, running, World } from './coordinator-world.ts'

/** Lets time pass without a step, with the trainers on `busy` at work, and returns the messages that were announced. */
function wait(world: World, ms: number, step: number, busy: string[] = []): string[] {
  const from = world.effects.length
  for (const end = world.now + ms; world.now < end; world.now += 500) {
    for (const node of world.nodes) world.heartbeat(node, { generation: 1, step, busy: busy.includes(node) })
    world.step({ type: 'tick' })
  }
  return world.effects.slice(from).flatMap(e => (e.type === 'phase' ? [e.message] : []))
}

t.test('a job whose trainers all wait is reported as stalled after five seconds, once', async t => {
  const gossip = new World(['a', 'b'], {}, false)
  wait(gossip, 3000, 6)
  for (const world of [running(['a', 'b']), gossip]) {
    t.same(wait(world, 4500, 7), [])
    t.match(wait(world, 1500, 7), [/^stalled after step 7: /])
    t.same(wait(world, 600_000, 7), [])
    t.same(wait(world, 500, 8), [''], 'the next step clears the message')
  }
})

t.test('a long step, evaluation or transfer is not a stall, and is mentioned after five minutes with its host', async t => {
  const world = running(['a', 'b'])
  t.same(wait(world, 290_000, 7, ['b']), [])
  t.match(wait(world, 60_000, 7, ['b']), [/^no step after step 7 for 5 minutes.* on b$/])
})

t.test('a job whose group keeps forming again without a step is reported once, and a job that was waiting is not', async t => {
  const world = running(['a', 'b'])
  const said = () => world.effects.filter(e => e.type === 'phase' && e.message.startsWith('no step after step 0 for 5 minutes')).length
  for (let generation = 1; generation < 20; generation++) {
    world.step({ type: 'peerFailure', generation })
    world.decide(proposals(world.pass(20_000)).at(-1))
  }
  t.equal(said(), 1)
  const paused = running(['a', 'b'])
  for (const end = paused.now + 400_000; paused.now < end; paused.pass(100)) {
    paused.step({ type: 'undecided', missing: ['c'], message: 'no majority' })
  }
  t.equal(paused.state.phase, 'paused')
  paused.pass(60_000)
  t.equal(paused.state.phase, 'running')
  t.equal(paused.state.message, '')
})

t.test('a job that resumes after a pause is not reported as stalled', async t => {
  const world = running(['a', 'b'])
  for (let i = 0; i < 20; i++) {
    world.step({ type: 'undecided', missing: ['c'], message: 'no majority' })
    wait(world, 500, 7)
  }
  t.same(wait(world, 3000, 7), [''])
})

t.test('a job with a strategy plug-in fails after its trainers have all waited for a minute, also before the first step', async t => {
  const failure = (world: World) => world.effects.find(e => e.type === 'fail')?.message
  const gossip = new World(['a', 'b'], {}, false)
  wait(gossip, 3000, 0)
  for (const [step, world] of [gossip, running(['a', 'b'])].entries()) {
    world.state.mayDeadlock = 'the strategy mine.ts'
    wait(world, 120_000, step, ['b'])
    wait(world, 55_000, step)
    t.equal(failure(world), undefined, 'one busy trainer keeps it running')
    world.now += 3_600_000
    wait(world, 55_000, step)
    t.equal(failure(world), undefined, 'the time in which the machine was suspended does not count')
    wait(world, 10_000, step)
    t.match(failure(world), `the strategy mine.ts is deadlocked after step ${step}: `)
  }
  const builtIn = running(['a', 'b'])
  wait(builtIn, 120_000, 7)
  t.equal(failure(builtIn), undefined)
})
