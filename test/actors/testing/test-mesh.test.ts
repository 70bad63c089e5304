import t from 'tap'
import { z } from 'zod'
import { currentTurn } from '../../../actors/calls/index.ts'
import { actor } from '../../../actors/index.ts'
import { testMesh } from '../../../actors/testing/index.ts'

const DAY = 86_400_000
const RealDate = Date

const Daily = actor('daily', {
  state: z.object({ times: z.array(z.date()).default([]), deadline: z.any().optional() }),
  events: { ticked: z.number() },
  calls: {
    async tick({ state, schedule, emit }) {
      await new Promise(resolve => setTimeout(resolve, 5))
      state.times.push(new Date())
      state.deadline = currentTurn()?.deadline
      emit('ticked', Date.now())
      schedule('next', { after: DAY, call: 'tick' })
    }
  }
})

t.test('each mesh has its own clock, which only its actors see, and a timer has no deadline', async t => {
  const meshes = [0, 7].map(now => testMesh([Daily], { now }))
  const events = (await meshes[1]!.at(Daily, 'a').subscribe('ticked'))[Symbol.asyncIterator]()
  await Promise.all(
    meshes.map(mesh =>
      mesh
        .at(Daily, 'a')
        .call('tick')
        .then(() => mesh.advance(3 * DAY - 1))
    )
  )
  t.same([(await events.next()).value, (await events.next()).value], [7, DAY + 7])
  await events.return?.()
  t.ok(Date.now() > 1000 * DAY)
  t.equal(new Date().constructor, Date)
  for (const [i, mesh] of meshes.entries()) {
    t.same((await mesh.getState('daily/a')).state, { times: [0, 1, 2].map(day => new Date(7 * i + day * DAY)), deadline: Infinity })
    await mesh.close()
  }
  t.equal(Date, RealDate)
})

t.test('persistent actors are passivated after each call, and others when they have been idle', async t => {
  const seen = new Set<object>()
  const Kept = actor('kept', { state: z.object({}), calls: { count: ({ state }) => seen.add(state).size } })
  const Soft = actor('soft', { idle: 1000, create: () => ({ n: 0 }), calls: { count: ({ state }) => ++state.n } })
  const mesh = testMesh([Kept, Soft])
  t.teardown(() => mesh.close())
  for (const count of [1, 2]) t.equal(await mesh.at(Kept, 'a').call('count'), count)
  const counts = []
  for (const pause of [0, 900, 900, 1100]) counts.push(await mesh.advance(pause).then(() => mesh.at(Soft, 'a').call('count')))
  t.same(counts, [1, 2, 3, 1])
})

t.test('values and errors lose what they would lose between nodes', async t => {
  class Declined extends Error {
    code = 51
  }
  const Bank = actor('bank', { calls: { echo: (_, value: unknown) => value, pay: () => Promise.reject(new Declined('no funds')) } })
  const mesh = testMesh([Bank])
  t.teardown(() => mesh.close())
  const bank = mesh.at(Bank, 'a')
  await t.rejects(bank.call('echo', new URL('file:///')), { name: 'InvalidParametersError' })
  const { name, cause } = await bank.call('pay').catch(error => error)
  t.same([name, cause.code, cause instanceof Declined], ['ActorError', 51, false])
  t.match(mesh.logs, [{ actor: 'bank/a', level: 'error', text: /no funds/ }])
  t.throws(() => mesh.at(Daily, 'a'), /pass it to testMesh/)
})

t.test('per-device actors find each other, and a monitor sees a kill', async t => {
  const Worker = actor('worker', {
    placement: 'each-device',
    create: ({ devices }) => devices,
    calls: { others: async ({ state, peers }) => [...state, ...(await peers()).map(peer => peer.device)] }
  })
  const Watcher = actor('watcher', {
    state: z.object({ lost: z.string().optional() }),
    calls: { watch: ({ monitor }) => monitor({ actor: 'idler', key: 'x' }) },
    down: ({ state }, { key }) => void Object.assign(state, { lost: key })
  })
  const mesh = testMesh([Worker, Watcher, actor('idler', { calls: {} })], { devices: ['gpu', 'gpu'] })
  t.teardown(() => mesh.close())
  await mesh.passivate()
  const [first] = await mesh.peers(Worker)
  t.same(await mesh.at(Worker, first!.key).call('others'), ['gpu:0', 'gpu:1'])
  await mesh.at(Watcher, 'a').call('watch')
  await mesh.kill('idler/x')
  t.same((await mesh.getState('watcher/a')).state, { lost: 'x' })
})

t.test('a default that reads the clock is stored, and a subscriber misses nothing when the test restarts the actor', async t => {
  const Stamped = actor('stamped', {
    state: z.object({ created: z.number().default(() => Date.now()) }),
    events: { read: z.array(z.number()) },
    calls: { read: ({ state, emit }) => emit('read', [state.created, Date.now()]) }
  })
  const mesh = testMesh([Stamped], { now: 5 })
  t.teardown(() => mesh.close())
  const stamped = mesh.at(Stamped, 'a')
  await stamped.call('read')
  const events = (await stamped.subscribe('read'))[Symbol.asyncIterator]()
  for (const restart of [() => mesh.passivate(), () => mesh.deploy([Stamped]), () => mesh.kill(stamped)]) {
    await mesh.advance(1000)
    await restart()
    await stamped.call('read')
    t.same((await events.next()).value, [5, mesh.now])
  }
  await events.return?.()
})

t.test('a change and a timer that are made after their turn are kept', async t => {
  const gate = Promise.withResolvers<void>()
  const ways = { promise: (run: () => void) => gate.promise.then(run), timeout: (run: () => void) => setTimeout(run, 30) }
  for (const later of Object.values(ways)) {
    const done = Promise.withResolvers<void>()
    const states = new Set<object>()
    const Late = actor('late', {
      state: z.object({ n: z.number().default(0) }),
      calls: {
        begin({ state, schedule }) {
          later(() => {
            state.n += 10
            schedule('more', { after: DAY, call: 'add' })
            done.resolve()
          })
        },
        async add({ state, nodes }) {
          await nodes()
          await new Promise(resolve => setTimeout(resolve, 1))
          states.add(state)
          return ++state.n
        }
      }
    })
    const mesh = testMesh([Late])
    t.teardown(() => mesh.close())
    const late = mesh.at(Late, 'a')
    await late.call('begin')
    await late.call('add')
    gate.resolve()
    await done.promise
    await mesh.advance(DAY)
    states.clear()
    t.same([await late.call('add'), await late.call('add')], [13, 14])
    t.equal(states.size, 2, 'an actor that has left nothing behind is passivated again')
  }
})

t.test('an actor with a loop answers after a refused argument, and is new after it has passivated itself', async t => {
  const Loop = actor('loop', {
    create: () => ({ calls: 0 }),
    calls: { count: ({ state }, _?: string) => ++state.calls, rest: ({ passivate }) => passivate() },
    async run({ inbox }) {
      for await (const message of inbox) await message.handle()
    }
  })
  const mesh = testMesh([Loop])
  t.teardown(() => mesh.close())
  const loop = mesh.at(Loop, 'a')
  await t.rejects(loop.call('count', 'x'.repeat(4e6)), { name: 'TooLargeError' })
  t.equal(await loop.call('count'), 1)
  await loop.call('rest')
  t.equal(await loop.call('count'), 1)
})
