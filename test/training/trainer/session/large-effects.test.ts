// starts processes
import { setImmediate } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { createRng } from '../../../../common/index.ts'
import { bytesOf, createArenas, resizeArenas } from '../../../../training/engines/arenas.ts'
import { SLICE_FLOATS, TURN_FLOATS } from '../../../../training/exchange/slices.ts'
import { type ExchangeStrategy, type Range, type StrategyEffect, strategyNamed } from '../../../../training/strategies/index.ts'
import { StrategyExecutor } from '../../../../training/trainer/session/strategy-executor.ts'
import { testSeed } from '../../../seed.ts'

const SIZE = TURN_FLOATS + 3
const message = { type: 'message', from: 'b', body: new Uint8Array() } as const
const whole = (arena: Range['arena'], length = SIZE): Range => ({ arena, offset: 0, length })
const f = Math.fround

/** Starts a strategy that answers each message with the next list of effects. Its timers fire and its transfers move by hand. */
function start(t: Test, answers: StrategyEffect[][]) {
  const arenas = createArenas({ parameters: SIZE, statistics: 0, optimizer: 0 })
  resizeArenas(arenas, { state: SIZE, outgoing: SIZE, landing: 0 })
  const log: string[] = []
  const note = (what: string) => void log.push(`${what} at ${arenas.parameters[0]} to ${arenas.parameters.at(-1)}`)
  const strategy: ExchangeStrategy<any> = {
    ...strategyNamed('allreduce'),
    allreduces: () => [],
    step(_state, { type }) {
      if (type !== 'group') note(type)
      return (type === 'message' && answers.shift()) || []
    }
  }
  const timers = new Set<() => void>()
  const clock = {
    now: () => 0,
    setTimer(_delay: number, fire: () => void) {
      timers.add(fire)
      return () => void timers.delete(fire)
    }
  }
  const expire = () => {
    for (const fire of [...timers]) if (timers.delete(fire)) fire()
  }
  const statistics = { bytesSent: 0, payloadBytesReceived: 0 }
  const peers = { channel: () => ({ statistics, receive: () => new Promise(() => {}), cancel() {} }) as never, send() {} }
  const loop = { apply() {}, commit: () => note('commit'), fault() {} }
  const executor = new StrategyExecutor(strategy, strategy.create({}), { loop, peers, arenas, clock, random: createRng(1) })
  executor.start({ job: 'j', generation: 1, self: 'a', members: [{ trainer: 'a' }], rank: 0, size: SIZE, tail: 4, optimizer: 0 }, 0)
  t.teardown(() => executor.freeze())
  return { executor, arenas, log, expire, statistics }
}

const update: StrategyEffect[] = [
  { type: 'fill', into: whole('state'), value: 3 },
  { type: 'reduce', into: whole('parameters'), from: whole('state') },
  { type: 'commit', step: 1 }
]

t.test('the event loop runs during large arithmetic, but no event or freeze sees half of it', async t => {
  const { executor, arenas, log } = start(t, [update, update])
  executor.event(message)
  await setImmediate()
  t.same([arenas.parameters[0], arenas.parameters.at(-1)], [3, 0])
  executor.event(message)
  await executor.betweenEvents(() => executor.freeze())
  t.same(log, ['message at 0 to 0', 'commit at 3 to 3', 'message at 3 to 3', 'commit at 6 to 6', 'freeze at 6 to 6'])
})

t.test('a freeze that cannot wait finishes the event first', async t => {
  const { executor, log } = start(t, [update])
  executor.event(message)
  await setImmediate()
  executor.freeze()
  t.same(log.slice(1), ['commit at 3 to 3', 'freeze at 3 to 3'])
})

t.test('random effects on shifted and unequal ranges give the bits of plain loops', async t => {
  const random = createRng(testSeed())
  const pick = <T>(...choices: T[]) => choices[random.int(choices.length)]
  const expected = Float32Array.from({ length: 12 * SLICE_FLOATS }, () => 1 + random.float())
  expected.set([2, 3, 0], expected.length - 3)
  const effects: StrategyEffect[] = [{ type: 'fill', into: whole('outgoing'), value: 0 }]
  const { executor, arenas } = start(t, [effects])
  arenas.state.set(expected)
  for (let n = 0; n < 80; n++) {
    const length = 2 * SLICE_FLOATS + pick(1, 9)
    const first = random.int(3)
    const range = (array: number): Range => ({ arena: 'state', offset: (array % 3) * 4 * SLICE_FLOATS + pick(0, 0, 0, 5), length })
    const [into, from] = [range(first), range(first + pick(1, 2))]
    const by: Range = { arena: 'state', offset: pick(0, expected.length - 3, expected.length - 2), length: 1 }
    const scalar = expected[by.offset]
    const [effect, rule] = pick<[StrategyEffect, (x: number, y: number) => number]>(
      [{ type: 'copy', into, from }, (_, y) => y],
      [{ type: 'combine', into, from, alpha: 0.25, beta: 0.75 }, (x, y) => f(0.25 * x) + f(0.75 * y)],
      [{ type: 'root', into, from, epsilon: 1 }, (_, y) => Math.sqrt(f(y + 1))],
      [{ type: 'divide', into, from, by }, (_, y) => y / scalar],
      [{ type: 'multiply', into, from, by }, (_, y) => y * scalar]
    )
    // Repeated products would overflow, and the bits of a NaN are not defined.
    if ('by' in effect && !(scalar > 0.4 && scalar <= 3)) continue
    effects.push(effect)
    for (let i = 0; i < length; i++) expected[into.offset + i] = rule(expected[into.offset + i], expected[from.offset + i])
  }
  executor.event(message)
  await executor.betweenEvents(() => {})
  t.equal(Buffer.compare(bytesOf(arenas.state.subarray(0, expected.length)), bytesOf(expected)), 0)
})

t.test("a codec keeps its place among the effects on another thread, and that thread's error reaches the loop", async t => {
  const payload = whole('outgoing', Math.ceil(SIZE / 2))
  const { executor, log } = start(t, [
    [
      { type: 'fill', into: whole('state'), value: 1.5001 },
      { type: 'encode', codec: 'bf16', from: whole('state'), into: payload, seed: 0 },
      { type: 'decode', codec: 'bf16', from: payload, into: whole('parameters') },
      { type: 'commit', step: 1 }
    ],
    [{ type: 'orthonormalise', into: whole('state'), rows: 2, columns: 2 }]
  ])
  executor.event(message)
  executor.event(message)
  await t.rejects(executor.nextStep(), /the effect 'orthonormalise' failed: .* as 2 × 2/)
  t.equal(log[1], 'commit at 1.5 to 1.5')
})

t.test("a strategy's patience lasts while a large transfer moves, and ends when it hangs", async t => {
  const { executor, log, expire, statistics } = start(t, [
    [
      { type: 'receive', id: 'share', from: 'b', into: whole('state') },
      { type: 'setTimer', id: 'patience', delay: 2000, awaitsTransfers: true }
    ]
  ])
  executor.event(message)
  for (let i = 0; i < 5; i++) {
    statistics.payloadBytesReceived += 1e6
    expire()
  }
  t.same(log.slice(1), [])
  expire()
  t.same(log.slice(1), ['timer at 0 to 0'])
})

t.test('a timer that expires during the arithmetic before its cancellation does not fire', async t => {
  const { executor, log, expire } = start(t, [[{ type: 'setTimer', id: 'x', delay: 1 }, ...update, { type: 'cancelTimer', id: 'x' }]])
  executor.event(message)
  expire()
  await executor.betweenEvents(() => {})
  t.same(log.slice(1), ['commit at 3 to 3'])
})
