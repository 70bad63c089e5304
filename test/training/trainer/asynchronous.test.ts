// A newcomer to an asynchronous job, without an engine: what it does, and counts for, before it has parameters.
import t, { type Test } from 'tap'
import { createRng, silentLogger, systemClock } from '../../../common/index.ts'
import type { SavedRun } from '../../../training/checkpoint/saved-run.ts'
import { createArenas } from '../../../training/engines/arenas.ts'
import { decodeGossip, encodeGossip } from '../../../training/strategies/gossip/push-sum-messages.ts'
import { AsynchronousSession } from '../../../training/trainer/loops/asynchronous.ts'
import type { TrainerMessage } from '../../../training/trainer/network/messages.ts'
import { DeviceSync } from '../../../training/trainer/run/device-sync.ts'
import type { SessionInit } from '../../../training/trainer/session/session.ts'
import { engineWith } from '../engines/partial-engine.ts'
import { jobOf } from '../job/jobs.ts'

const progress = { step: 40, epoch: 0, position: 0 }

/** A trainer that comes to a job whose only founder has parameters, and hears nothing of it; or one of two founders. */
async function newcomer(t: Test, strategy: string, saved?: SavedRun, initialMembers = ['founder'], onConnect = (_gradients: number) => {}) {
  let waited = 0
  const told: TrainerMessage[] = []
  const asked = { gradients: 0 }
  const run = {
    job: jobOf({ strategy, trainers: 2 }),
    dataset: { train: { count: 100 } },
    sizes: { size: 4, tail: 4, optimizer: 0 },
    arenas: createArenas({ parameters: 4, statistics: 0, optimizer: 0 }),
    progress: { step: 0, epoch: 0, position: 0 },
    initialised: false,
    engine: engineWith(),
    device: new DeviceSync(engineWith(), jobOf({ strategy }).spec),
    batches: { depth: 1, read: async () => ({ count: 8 }), prefetch() {} },
    compute: () => {
      asked.gradients++
      return new Promise(() => {})
    }
  }
  const peers = {
    self: 'new',
    allow() {},
    dial() {},
    connect: async () => onConnect(asked.gradients),
    channel: () => ({
      statistics: { bytesSent: 0 },
      send: async () => initialMembers.includes('new') || t.fail('it has nothing to give'),
      receive: () => new Promise(() => {})
    }),
    send: (_: string, message: TrainerMessage) => told.push(message)
  }
  const session = new AsynchronousSession(
    {
      ...{
        run,
        peers,
        initialState: { load: async () => {}, refreshBest: async () => {}, wrote() {} },
        random: createRng('newcomer'),
        logger: silentLogger
      },
      // Whoever waits by it for long waits for a few turns.
      clock: { ...systemClock, now: () => (waited += 500) }
    } as unknown as SessionInit,
    initialMembers,
    saved
  )
  t.teardown(() => session.end())
  session.peers([{ trainer: 'founder', endpoints: [] }], 40)
  await session.begin()
  await new Promise(setImmediate)
  return { session, told, asked }
}

async function until(condition: () => boolean): Promise<void> {
  const deadline = AbortSignal.timeout(10_000)
  while (!condition()) {
    deadline.throwIfAborted()
    await new Promise(resolve => setImmediate(resolve))
  }
}

t.test('a newcomer to a job that went on from a checkpoint waits for parameters like any other', async t => {
  for (const name of ['gossip', 'sgp']) {
    const { session, asked } = await newcomer(t, name, { state: '', progress, strategy: { name, weight: 0.5, clock: 40 } })
    // Left alone, it takes the ranges of its samples by itself.
    session.peers([], 40)
    await new Promise(setImmediate)
    t.match(session.checkpoint().strategy, { weight: 0 }, name)
    t.notOk(session.holdsState, name)
    t.equal(asked.gradients, 0, name)
  }
})

t.test('an initial trainer connects to the others before its first step', async t => {
  const before: number[] = []
  const { asked } = await newcomer(t, 'softsync', undefined, ['founder', 'new'], gradients => before.push(gradients))
  t.same([before, asked.gradients], [[0], 1])
})

t.test('one that was given no parameters says so when the model is collected', async t => {
  for (const strategy of ['gossip', 'd-psgd', 'ad-psgd']) {
    const { session, told } = await newcomer(t, strategy)
    session.message('founder', { type: 'final', round: 1 })
    await until(() => told.some(m => m.type === 'weight'))
    t.same(
      told.find(m => m.type === 'weight'),
      { type: 'weight', round: 1, weight: 0 },
      strategy
    )
  }
})

t.test('one that leaves is through when another has taken up what it held', async t => {
  const { session, told } = await newcomer(t, 'gosgd', undefined, ['founder', 'new'])
  let left = false
  void session.leave().then(() => {
    left = true
  })
  // Its first batch never ends, so it gives up on finishing the range.
  await until(() => told.some(m => m.type === 'strategy'))
  const given = told.flatMap(m => (m.type === 'strategy' ? [decodeGossip(m.body)] : []))
  t.match(given, [{ type: 'offer', weight: 0.5 }])
  await new Promise(resolve => setImmediate(resolve))
  t.notOk(left)
  session.message('founder', { type: 'strategy', generation: 1, body: encodeGossip({ type: 'ack', share: 1 }) })
  await until(() => left)
})
