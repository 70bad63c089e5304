import t from 'tap'
import { z } from 'zod'
import { encodeRecord } from '../../actors/fenced/epoch-codec.ts'
import { Epochs, MAX_FENCED } from '../../actors/fenced/epochs.ts'
import { Fenced } from '../../actors/fenced/index.ts'
import { actor } from '../../actors/index.ts'
import { encodeValue } from '../../actors/values.ts'
import { OverloadedError, silentLogger } from '../../common/index.ts'
import type { ProposeOptions } from '../../mesh/agreement/index.ts'
import { Meshes } from './meshes.ts'
import { looping } from './persistent-counter.ts'

const KIND = 'actor-epoch'
const DAY = 86_400_000
const recordOf = (voters: string[]) => encodeValue({ epoch: 1, owner: 'a', life: 'x', voters, sources: [], runs: false }, 'record')
/** Stubs that keep a second instance on the same node from registering with the node's consensus service. */
const silent = { registerReporter: () => () => {}, onDecided: () => () => {}, keys: () => [] }

t.test('the first live voter renews the records of fenced actors before they expire', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const { mesh } = meshes.node('a')
  const records = [
    { key: 'counter/old', voters: ['a', 'b'], age: 40 },
    { key: 'counter/young', voters: ['a', 'b'], age: 20 },
    { key: 'counter/another', voters: ['b'], age: 40 },
    { key: 'counter/orphan', voters: ['a'], age: 1 }
  ].map(({ key, voters, age }) => ({
    kind: KIND,
    key,
    author: 'b',
    sequence: Date.now() - age * DAY,
    expiry: Date.now() + DAY,
    payload: recordOf(voters)
  }))
  const written: string[] = []
  const epochs = new Epochs({
    mesh: {
      ...mesh,
      agreement: Object.assign(Object.create(mesh.agreement), silent),
      records: {
        ...mesh.records,
        list: () => records,
        // This record's author is no longer a member, so its writes are gone.
        get: (_, key) => (key === 'counter/orphan' ? undefined : records.find(r => r.key === key)),
        put: (_, key) => {
          written.push(key)
          return records[0]!
        }
      }
    },
    logger: silentLogger,
    bootId: 'y',
    promise: async () => ({ epoch: 0, seq: 0 }),
    staying: () => ['a', 'b'],
    learned: () => {}
  })
  epochs.renew()
  t.same(written, ['counter/old', 'counter/orphan'])
  epochs.close()
})

t.test('a mesh at its limit of fenced actors refuses another, unless it can be partitioned', async t => {
  const Counter = actor('counter', { state: z.object({ n: z.number().default(0) }), calls: { add: ({ state }) => ++state.n } })
  const Looping = looping(() => {})
  const meshes = await Meshes.of(t, ['a'])
  const { runtime, mesh } = meshes.node('a')
  for (const type of [Counter, Looping]) runtime.register(type)
  t.equal(await runtime.at(Counter, 'first').call('add'), 1)
  for (let i = 1; i < MAX_FENCED; i++) mesh.records.put(KIND, `other/${i}`, recordOf(['a']))
  await t.rejects(runtime.at(Looping, 'one more').call('get'), OverloadedError)
  t.equal(await runtime.at(Counter, 'first').call('add'), 2)
  t.equal(await runtime.at(Counter, 'one more').call('add'), 1)
})

t.test('a loop whose code is gone has no owner, and is woken as soon as a node has its code again', async t => {
  const meshes = await Meshes.of(t, ['a'])
  const { mesh, store } = meshes.node('a')
  const woken: string[] = []
  let now = 0
  let look = () => {}
  let code = false
  const fenced = new Fenced({
    mesh: { ...mesh, agreement: Object.assign(Object.create(mesh.agreement), silent) },
    logger: silentLogger,
    store,
    bootId: 'x',
    clock: {
      now: () => now,
      setTimer(delay, callback) {
        look = () => {
          now += delay
          callback()
        }
        return () => {}
      }
    },
    wake: name => void woken.push(name),
    passivate: async () => {},
    moved: () => {},
    staying: () => ['a'],
    runnable: () => code
  })
  t.teardown(() => fenced.close())
  for (const name of ['loop/x', 'counter/x'])
    mesh.records.put(
      KIND,
      name,
      encodeRecord({ epoch: 1, owner: 'a', bootId: 'x', voters: ['a'], sources: ['a'], runs: name === 'loop/x' })
    )
  for (const name of ['loop/x', 'counter/x']) await fenced.carry(name)
  t.equal(fenced.ownerOf('loop/x'), undefined)
  t.equal(fenced.ownerOf('counter/x'), 'a', 'a call finds this one')
  for (let i = 0; i < 100; i++) look()
  t.same(woken, [])
  code = true
  look()
  t.same(woken, ['loop/x'])
})

t.test('a voter does not promise an epoch that is far ahead of those it knows', async t => {
  const { mesh } = (await Meshes.of(t, ['a'])).node('a')
  let report = (_key: string): Promise<unknown> => Promise.reject(new Error('there is no reporter'))
  const registerReporter = (_: string, reporter: typeof report) => {
    report = reporter
    return () => {}
  }
  const promised: number[] = []
  const epochs = new Epochs({
    mesh: { ...mesh, agreement: Object.assign(Object.create(mesh.agreement), { ...silent, registerReporter }) },
    logger: silentLogger,
    bootId: 'y',
    promise: async (_, epoch) => {
      promised.push(epoch)
      return { epoch: 0, seq: 0 }
    },
    isPartitioned: () => false,
    staying: () => ['a'],
    learned: () => {}
  })
  await report('actor/counter/x/64')
  for (const epoch of [65, Number.MAX_SAFE_INTEGER]) await t.rejects(report(`actor/counter/x/${epoch}`), { name: 'MalformedError' })
  t.same(promised, [64])
  epochs.close()
})

t.test('no epoch starts while there is no room to record the owner of the previous one', async t => {
  const { mesh } = (await Meshes.of(t, ['a', 'b'])).node('a')
  const proposed: [string, string[] | undefined][] = []
  let full = true
  const propose = async (key: string, { choose, learners }: ProposeOptions) => {
    proposed.push([key, learners])
    return { value: await choose([]), forced: false, reports: [], mine: true }
  }
  const put: typeof mesh.records.put = (...record) => {
    if (full) throw new OverloadedError('the store is full')
    return mesh.records.put(...record)
  }
  const epochs = new Epochs({
    mesh: { ...mesh, agreement: Object.assign(Object.create(mesh.agreement), { ...silent, propose }), records: { ...mesh.records, put } },
    logger: silentLogger,
    bootId: 'y',
    promise: async () => ({ epoch: 0, seq: 0 }),
    staying: () => ['b'],
    learned: () => {}
  })
  for (let i = 0; i < 3; i++) await t.rejects(epochs.claim('counter/x', 1, false), OverloadedError)
  full = false
  t.match(await epochs.claim('counter/x', 1, false), { epoch: 2, owner: 'a' })
  const told = ['b']
  t.same(
    proposed,
    [1, 2].map(epoch => [`actor/counter/x/${epoch}`, told]),
    'its next voters are notified'
  )
  epochs.close()
})
