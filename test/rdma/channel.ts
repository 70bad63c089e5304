/**
 * Tests the channel over UCX's real transports, between this process and far.ts. It uses verbs inside the virtual machine, and shared
 * memory and TCP outside it. `npm run test:rdma` runs all three.
 */
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import t from 'tap'
import { createRdmaTransport } from '../../mesh/bulk/transports/rdma/rdma.ts'
import { pattern } from '../mesh/bulk/hosts.ts'
import { testSeed } from '../seed.ts'
import { generations, overVerbs, settings } from './end.ts'
import { boarded, exchange, far, open, until } from './near.ts'

const seed = String(testSeed())
t.comment('seed', seed)

t.test('a channel between two processes upgrades to RDMA, and transfers of all sizes arrive', async t => {
  const pair = await open(t)
  await boarded(pair)
  await Promise.all([0, 1, 4096, 262_045, 3_000_000].map(size => exchange(t, pair, `${size}`, size)))
})

/** Prints how long `run` takes, after a warm-up call. An emulated processor makes a tenth of the calls. */
async function time(what: string, calls: number, run: (i: number) => Promise<unknown>): Promise<void> {
  const runs = overVerbs ? calls / 10 : calls
  const times: number[] = []
  for (let i = -1; i < runs; i++) {
    const began = performance.now()
    await run(i)
    if (i >= 0) times.push(performance.now() - began)
  }
  times.sort((a, b) => a - b)
  const [p50, p99] = [0.5, 0.99].map(part => times[Math.floor(part * runs)]!.toFixed(2))
  const over = overVerbs ? 'Soft-RoCE, emulated, which says nothing of a fabric' : `UCX's ${settings.transports}`
  t.comment(`${what}, p50 / p99: ${p50} / ${p99} ms (${over})`)
}

t.test('messages and transfers are echoed over RDMA, one after another', async t => {
  const pair = await open(t)
  await boarded(pair)
  const { channel } = pair
  await far('echo')
  let back = () => {}
  channel.onMessage(() => back())
  await time('8 bytes there and back', 200, () => {
    const { promise, resolve } = Promise.withResolvers<void>()
    back = resolve
    channel.message(new Uint8Array(8))
    return promise
  })
  const bytes = pattern(2 ** 20, 1)
  await time('1 MiB there', 100, i => Promise.all([far('receive', `timed ${i}`, bytes.length), channel.send(`timed ${i}`, bytes)]))
  t.equal(channel.kind, 'rdma')
})

const registered = (): { mrn: number }[] => JSON.parse(execFileSync('rdma', ['-j', 'resource', 'show', 'mr'], { encoding: 'utf8' }))

const deviceless = !overVerbs && 'it asks the kernel about a device'

t.test('the device writes a transfer from memory that was registered earlier', { skip: deviceless }, async t => {
  const pair = await open(t)
  await boarded(pair)
  /** The kernel numbers a device's memory regions in sequence, so the rings of a new link come last. */
  const registrations = async () => {
    const link = await pair.near.way.begin('peer', true)
    const regions = registered()
    link.abandon()
    return Math.max(...regions.map(region => region.mrn))
  }
  // UCX allocates its own buffers on first use.
  await exchange(t, pair, 'first', 3_000_000)
  const [one, another] = [await registrations(), await registrations()]
  const received = () => Number(readFileSync('/sys/class/infiniband/rxe0/ports/1/hw_counters/rdma_recvs', 'utf8'))
  const before = received()
  await exchange(t, pair, 'counted', 8_000_000)
  const messages = received() - before
  t.ok(messages < 1000, `${messages} messages, where 2,000 of 8 KiB would carry it`)
  t.equal((await registrations()) - another, another - one, 'no registration')
})

t.test('a peer with a wrong key is refused, and the channel stays on the stream', async t => {
  // A peer that is rejected silently notices through this timeout. It is long enough for a valid key on an emulated CPU.
  const watchdog = settings.transports === 'tcp' ? 100 : 1000
  // The dialer presents the key that the other side gave it. Either side may dial, so both give a wrong key.
  for (const lie of ['first half', 'second half'] as const) {
    const pair = await open(t, { watchdog, lie }, { watchdog, lie })
    const refused = async () => pair.near.fails.length > 0 && (await far('status')).fails.length > 0
    await until(refused, `refusing a token whose ${lie} is wrong`)
    const fails = [...pair.near.fails, ...(await far('status')).fails]
    if (lie === 'first half') t.match(fails.join(), /reject/i, 'turned away before it has an endpoint')
    await exchange(t, pair, 'after', 300_000)
    t.equal(pair.channel.kind, 'stream', `the ${lie} is wrong`)
  }
})

t.test('a thousand aborted generations leak no registration, and none of their data reaches a later one', async t => {
  const pair = await open(t)
  await boarded(pair)
  const held = [pair.near.way.held, (await far('status')).held]
  const [wrong] = await Promise.all([far('generations', seed), generations(pair.channel, seed, true)])
  t.equal(wrong, 0)
  const { kind, fails, held: theirs } = await far('status')
  t.same([pair.near.way.held, theirs], held)
  t.same([pair.channel.kind, kind, ...pair.near.fails, ...fails], ['rdma', 'rdma'])
})

t.test('a thousand aborted links leave no registration and no memory', async t => {
  const way = createRdmaTransport({ ...settings, ringBytes: 65_536 })
  // UCX does not keep the process alive.
  const timer = setInterval(() => {}, 1000)
  t.teardown(() => {
    clearInterval(timer)
    way.close()
  })
  const abort = async (links: number) => {
    for (let i = 0; i < links; i++) (await way.begin('peer', true)).abandon()
    await until(() => way.held === 0, 'giving all back')
    // Buffers release their memory one turn after they are collected.
    for (let turn = 0; turn < 3; turn++) {
      collect()
      await new Promise(resolve => setImmediate(resolve))
    }
    return process.memoryUsage.rss()
  }
  const before = await abort(50)
  const grown = (await abort(1000)) - before
  t.ok(grown < 32e6, `${(grown / 1e6).toFixed(1)} MB more than before, of 131 MB of rings`)
})

setFlagsFromString('--expose-gc')
const collect = runInNewContext('gc') as () => void

// Without a device, UCX 1.13 emulates puts. In one of ten runs, its reply on a connection that has just broken aborts the process
// ("ucp_request.inl:346 Fatal: unexpected error: Endpoint timeout"). Verbs send no replies to puts, and transport-upgrade.test.ts covers the same
// failure for shared memory.
const emulated = !overVerbs && 'UCX ends processes whose connection breaks in the middle of an emulated put: over verbs it is done'

t.test(
  'a generation that ends in mid-transfer releases its receive regions, and the next one gets new ones',
  { skip: emulated },
  async t => {
    const pair = await open(t)
    await boarded(pair)
    const held = async () => [pair.near.way.held, (await far('status')).held]
    const before = await held()
    const regions = () => (overVerbs ? registered().map(region => region.mrn) : [])
    await time('a link is recreated', 20, async () => {
      pair.near.endpoint.renew()
      await boarded(pair)
    })
    for (let generation = 1; generation <= 3; generation++) {
      const old = regions()
      const { bytesReceived } = pair.channel.statistics
      const work = exchange(t, pair, `${generation}`, 8_000_000)
      await until(() => pair.channel.statistics.bytesReceived > bytesReceived, 'the first bytes')
      pair.near.endpoint.renew()
      await work
      await boarded(pair)
      await until(async () => (await held()).join() === before.join(), 'giving back the endpoints and registrations from before')
      const now = regions()
      const gone = old.filter(region => !now.includes(region))
      if (overVerbs) t.ok(gone.length >= 2, `the kernel has let go of ${gone.length} registrations`)
    }
  }
)

t.test('if the fabric fails in mid-transfer, the transfer continues on the stream', { skip: emulated }, async t => {
  const pair = await open(t)
  await boarded(pair)
  const size = 8_000_000
  const work = exchange(t, pair, 'cut', size)
  await until(() => pair.channel.statistics.bytesReceived > size / 8, 'the first bytes')
  pair.near.way.close()
  await work
  await until(async () => (await far('status')).held === 0, 'endpoints and registrations are given back')
  const { kind, fails, transfersReceived } = await far('status')
  t.same([pair.channel.kind, kind, pair.near.fails.length, fails.length], ['stream', 'stream', 1, 1])
  t.same([pair.channel.statistics.transfersReceived, transfersReceived], [1, 1])
})
