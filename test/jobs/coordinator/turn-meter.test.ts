import t from 'tap'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { TurnMeter } from '../../../jobs/coordinator/turn-meter.ts'
import { freshAccount, type Turn } from '../../../jobs/queue/types.ts'
import { running, World } from './coordinator-world.ts'

const SLOTS = ['a/cpu:0']

function meterOf({ state }: World, turn?: Turn): TurnMeter {
  return new TurnMeter({ saving: 'on request', usage: { account: { ...freshAccount(0), turn } } } as LocalJob, state)
}

t.test('a start lasts until the first new step, even if the trainer is ready long before and has loaded a later step than 0', async t => {
  const world = running(['a'])
  const meter = meterOf(world)
  world.heartbeat('a', { generation: 1, step: 40 })
  meter.pass(199_000, SLOTS, 40)
  t.same(meter.usage.turn, { state: 'saved', heldMs: 199_000, saves: [] })
  world.heartbeat('a', { generation: 1, step: 41 })
  meter.pass(1000, SLOTS, 40)
  meter.pass(4_000_000, SLOTS, 40)
  t.match(meter.usage.turn, { state: 'saved', launchMs: 200_000 })
  meter.pass(20_000, SLOTS, 40)
  t.match(meter.usage.turn, { state: 'over' })
})

t.test('a job that cannot write a checkpoint keeps its turn', async t => {
  const world = running(['a'])
  const meter = meterOf(world, { state: 'over', heldMs: 100_000, launchMs: 1000, saves: [] })
  world.state.trainers.get('t-a')!.cannotSave = 'the disk is full'
  meter.pass(100, SLOTS, 0)
  t.match(meter.usage.turn, { state: 'unsaved' })
})

t.test('a new coordinator continues the turn of running trainers, and begins another if it has to start them', async t => {
  const earlier: Turn = { state: 'over', heldMs: 100_000, launchMs: 1000, saves: [] }
  const [continues, begins] = [meterOf(running(['a']), earlier), meterOf(new World(['a']), earlier)]
  for (const meter of [continues, begins]) meter.pass(100, SLOTS, 0)
  t.match(continues.usage.turn, { state: 'over', heldMs: 100_100 })
  t.match(begins.usage.turn, { state: 'saved', heldMs: 100 })
})
