import { setTimeout } from 'node:timers/promises'
import * as fc from 'fast-check'
import t, { type Test } from 'tap'
import { createRng, silentLogger, systemClock } from '../../../common/index.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import { bytesOf, stateHash } from '../../../training/engines/arenas.ts'
import { Generation } from '../../../training/trainer/loops/generations-core.ts'
import { type FirstStepOffer, type Positions, planFirstStep } from '../../../training/trainer/loops/joining/first-step-core.ts'
import { packFloats, unpackFloats } from '../../../training/trainer/loops/joining/float-packing.ts'
import { SlowLinkWatch } from '../../../training/trainer/loops/joining/slow-link.ts'
import { fetchPieces, StateDonor } from '../../../training/trainer/loops/joining/state-pieces.ts'
import { startFromFirstTrainer } from '../../../training/trainer/loops/script/start.ts'
import { acquireState, offerState } from '../../../training/trainer/loops/state-transfer.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import type { SessionInit } from '../../../training/trainer/session/session.ts'
import { createTrainer } from '../../mesh/bulk/hosts.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const random = createRng(1)
const weights = (length: number) => new Float32Array(length).map(() => random.float() - random.float())
const areEqual = (a: Float32Array, b: Float32Array) => Buffer.compare(bytesOf(a), bytesOf(b)) === 0

t.test('packing keeps every bit, and saves a sixth of float32 and two thirds of bfloat16', async t => {
  await fc.assert(
    fc.property(fc.uint32Array({ minLength: 1 }), fc.constantFrom(0xffff0000, 0xffffffff), async (bits, mask) => {
      const [values, copy] = [new Float32Array(bits.map(value => value & mask).buffer), weights(bits.length)]
      await unpackFloats(await packFloats(values), copy)
      return areEqual(values, copy)
    }),
    { seed }
  )
  const values = weights(50_000)
  const packed = await packFloats(values)
  t.ok(packed.length < 0.84 * values.byteLength)
  const rounded = new Float32Array(new Uint32Array(values.buffer).map(value => value & 0xffff0000).buffer)
  t.ok((await packFloats(rounded)).length < 0.34 * values.byteLength)
  await t.rejects(unpackFloats(packed.subarray(0, -9), values), { name: 'MalformedError' })
})

const common = { parameters: weights(1_000_001), optimizer: weights(2_000_003) }

/** Returns two donors, whose strategies have different states, and a joiner. They are connected over loopback. */
async function connect(t: Test) {
  const hosts = await Promise.all([0, 1, 2].map(() => createTrainer()))
  const members = hosts.map(({ peer, endpoint }) => ({ trainer: peer, node: peer, slot: '0', endpoints: endpoint.endpoints() }))
  const from = members.slice(0, 2).map(member => member.trainer)
  const record = { generation: 2, members, resume: { step: 1, from } } as GroupRecord
  const [first, second, joiner] = hosts.map(({ peer, endpoint, stop }, rank) => {
    const blank = { parameters: new Float32Array(common.parameters.length), optimizer: new Float32Array(0) }
    const arenas = { ...(rank < 2 ? common : blank), state: new Float32Array(600_000).fill(rank + 1) }
    const [peers, generation] = [new Peers(endpoint, peer, silentLogger), new Generation(record, peer)]
    const blamed = new Set<string>()
    const reportFault = (_: Error, trainer: string) => {
      blamed.add(trainer)
      generation.end()
    }
    const run = { arenas, engine: { state: { isResizable: true } } }
    const init = { run, peers, clock: systemClock, coordinator: { reportFault }, reporter: { event() {} } } as unknown as SessionInit
    const serve = (donor = new StateDonor(init, generation, arenas)) =>
      peers.on('message', (from, message) => message.type === 'piece' && donor.requested(from, message))
    t.teardown(() => Promise.all([generation.end(), stop()]))
    return { arenas, peers, blamed, serve, fetch: () => fetchPieces(init, generation, from) }
  })
  await joiner.peers.connect(members.slice(0, 2), AbortSignal.timeout(60_000))
  return { first, second, joiner }
}

t.test('a joiner copies from two donors that are ready only later', async t => {
  const { first, second, joiner } = await connect(t)
  const fetching = joiner.fetch()
  await setTimeout(100)
  for (const donor of [first, second]) donor.serve()
  await fetching
  for (const name of ['parameters', 'optimizer', 'state'] as const) t.ok(areEqual(joiner.arenas[name], first.arenas[name]), name)
  for (const { peers } of [first, second]) t.ok(joiner.peers.channel(peers.self)!.statistics.payloadBytesReceived > 2e6)
})

t.test('a donor that is lost during the copy is reported', async t => {
  const { first, second, joiner } = await connect(t)
  for (const donor of [first, second]) donor.serve()
  second.peers.on('message', (from, message) => message.type === 'piece' && message.index < 100 && second.peers.channel(from)?.close())
  await t.rejects(joiner.fetch())
  t.same([...joiner.blamed], [second.peers.self])
})

t.test('only a link that has moved little since the copy began counts as slow', async t => {
  const isSlow = async (bytes: number) => {
    let notices = 0
    const watch = new SlowLinkWatch({ clock: systemClock, onSlowLink: () => notices++ })
    await Promise.all([watch.during(Promise.resolve(bytes)), watch.during(setTimeout(900, 1))])
    return notices > 0
  }
  t.same(await Promise.all([1e5, 1e9].map(isSlow)), [true, false])
})

t.test('survivors divide only the lost share, and a joiner starts with the smallest one', async t => {
  const survivor = (...kept: Positions[]) => ({ hasState: true, share: 6, kept })
  const slicesOf = (...offers: FirstStepOffer[]) => planFirstStep([12, 24], offers, 2)?.slices.join(' ')
  const joiner = { hasState: false, share: 0, kept: [] }
  t.equal(slicesOf(survivor([12, 16]), survivor([20, 24])), '16,18 18,20')
  t.equal(slicesOf(survivor([12, 18]), survivor([18, 24])), '12,12 12,12', 'after a broken channel, nothing is computed again')
  t.equal(slicesOf(survivor(), joiner, survivor()), '12,17 17,19 19,24')
  t.equal(slicesOf(survivor(), joiner, joiner), '12,18 18,21 21,24', 'no share grows beyond what is known to fit')
  t.equal(slicesOf(survivor([12, 18]), survivor([16, 20])), undefined)
})

t.test('a joiner that can warm up gets no samples, unless the others are not known to fit them', async t => {
  const slicesOf = (...shares: number[]) => {
    const offers = shares.map(share => ({ hasState: share > 0, share, kept: [] }))
    return planFirstStep([12, 24], offers, 2, true)?.slices.join(' ')
  }
  t.equal(slicesOf(8, 0, 4), '12,20 20,20 20,24')
  t.equal(slicesOf(0, 12, 0), '12,12 12,24 24,24')
  t.equal(slicesOf(11, 0), '12,22 22,24')
})

t.test('any plan of a first step has each sample once, and leaves no rank without gradients', async () => {
  const range = fc.tuple(fc.nat(11), fc.integer({ min: 1, max: 2 })).map(([at, size]): Positions => [4 * at, 4 * (at + size)])
  const offer = fc.record({ hasState: fc.nat(4).map(Boolean), share: fc.nat(48), kept: fc.array(range, { maxLength: 2 }) })
  const samplesOf = ([start, end]: Positions) => Array.from({ length: end - start }, (_, i) => start + i)
  const property = fc.property(fc.array(offer, { minLength: 1, maxLength: 6 }), fc.integer({ min: 1, max: 9 }), (offers, least) => {
    const plan = planFirstStep([0, 48], offers, least)
    fc.pre(plan !== undefined)
    const byRank = plan.slices.map((slice, rank) => [slice, ...(plan.keeps ? offers[rank].kept : [])].flatMap(samplesOf))
    const all = byRank.flat().sort((a, b) => a - b)
    return all.join() === samplesOf([0, 48]).join() && byRank.every(samples => samples.length > 0)
  })
  await fc.assert(property, { seed, numRuns: 1000 })
})

t.test('a state reaches six nodes from one, which sends it four times, at a join and at the start of a script', async t => {
  const hosts = await Promise.all(Array.from({ length: 7 }, () => createTrainer()))
  const members = hosts.map(({ peer, endpoint }) => ({ trainer: peer, node: peer, slot: '0', endpoints: endpoint.endpoints() }))
  const names = members.map(member => member.trainer)
  const original = weights(50_000)
  const resume = { step: 1, epoch: 0, position: 0, from: [names[0]], hash: await stateHash(original) }
  const trainers = hosts.map(({ peer, endpoint, stop }) => {
    const generation = new Generation({ generation: 2, algorithm: 'allreduce', members, resume } as GroupRecord, peer)
    const arenas = { parameters: original.slice(), optimizer: weights(4), state: new Float32Array(0) }
    const run = {
      arenas,
      progress: { step: 0 },
      engine: { state: { isResizable: true }, script: { invalidate() {} } },
      device: { changed() {} },
      hash: () => stateHash(arenas.parameters),
      stateName: { like: () => stateHash(arenas.parameters) },
      receiveState: (_: unknown, write: (isThere: boolean) => Promise<void>) => write(false)
    }
    const peers = new Peers(endpoint, peer, silentLogger)
    t.teardown(() => Promise.all([generation.end(), stop()]))
    return {
      generation,
      arenas,
      peers,
      init: { run, peers, clock: systemClock, initialState: {}, reporter: { event() {} } } as unknown as SessionInit
    }
  })
  await Promise.all(trainers.map(({ peers, generation }, i) => peers.connect(members.slice(i + 1), generation.signal)))
  const join = async ({ init, generation, arenas, peers }: (typeof trainers)[number]) => {
    await acquireState(init, generation)
    const donor = offerState(init, generation, arenas)
    peers.on('message', (from, message) => message.type === 'piece' && donor?.requested(from, message))
  }
  const start: typeof join = ({ init, generation }) => startFromFirstTrainer(init, names, 3, generation.signal)
  for (const spread of [join, start]) {
    for (const { arenas } of trainers.slice(1)) arenas.parameters.fill(0)
    await Promise.all(trainers.map(spread))
    t.ok(trainers.every(({ arenas }) => areEqual(arenas.parameters, original)))
    t.equal(trainers.filter(({ peers }) => peers.channel(names[0])?.statistics.payloadBytesReceived).length, 4)
  }
})
