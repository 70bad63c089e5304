import t from 'tap'
import { createRng, systemClock } from '../../../common/index.ts'
import { createArenas } from '../../../training/engines/arenas.ts'
import { type ExchangeStrategy, type StrategyEffect, strategyNamed } from '../../../training/strategies/index.ts'
import { StrategyExecutor } from '../../../training/trainer/session/strategy-executor.ts'

const message = { type: 'message', from: 'b', body: new Uint8Array() } as const

/** Starts a strategy that answers a message with an update between two other effects. The log shows the first parameter at each update. */
function start() {
  const arenas = createArenas({ parameters: 1, statistics: 0, optimizer: 0 })
  const log: string[] = []
  const fill = (value: number): StrategyEffect => ({ type: 'fill', into: { arena: 'parameters', offset: 0, length: 1 }, value })
  const strategy: ExchangeStrategy<any> = {
    ...strategyNamed('allreduce'),
    allreduces: () => [],
    settled: () => true,
    step(_state, { type }) {
      if (type === 'group') return [{ type: 'compute', generation: 1, step: 1 }]
      if (type === 'freeze' || type === 'drain') log.push(type)
      if (type !== 'message') return []
      return [fill(1), { type: 'apply', step: 1 }, fill(2), { type: 'commit', step: 1 }, { type: 'compute', generation: 1, step: 2 }]
    }
  }
  const note = (what: string) => void log.push(`${what} at ${arenas.parameters[0]}`)
  const loop = { apply: () => note('direct apply'), commit: () => note('direct commit'), fault() {} }
  const peers = { channel: () => undefined, send() {} }
  const executor = new StrategyExecutor(strategy, strategy.create({}), { loop, peers, arenas, clock: systemClock, random: createRng(1) })
  executor.start({ job: 'j', generation: 1, self: 'a', members: [{ trainer: 'a' }], rank: 0, size: 1, tail: 4, optimizer: 0 }, 0)
  const exchange = async () => {
    for await (const updates of executor.exchange({ type: 'gradients', generation: 1, step: 1, samples: 1, rate: 1 })) {
      for (const update of updates) note(update.type)
    }
  }
  return { executor, exchange, log, arenas }
}

t.test('an exchange yields each update between the effects around it, and ends at the next request', async t => {
  const { executor, exchange, log } = start()
  setImmediate(() => executor.event(message))
  await exchange()
  t.same(log, ['apply at 1', 'commit at 2'])
  t.equal(await executor.nextStep(), 2)
})

t.test('a freeze ends an exchange at once, and none of the effects of a waiting event run', async t => {
  const { executor, exchange, log, arenas } = start()
  const exchanging = exchange()
  executor.event(message)
  executor.freeze()
  t.same(log, ['freeze'])
  await exchanging
  t.same([log, arenas.parameters[0]], [['freeze'], 0])
  t.equal(await executor.nextStep(), undefined)
})

t.test('a request to settle reaches the strategy at once, after the events that wait', async t => {
  const { executor, exchange, log } = start()
  const exchanging = exchange()
  executor.event(message)
  const settling = executor.settle('drain', new AbortController().signal)
  t.same(log, ['direct apply at 1', 'direct commit at 2', 'drain'])
  await Promise.all([exchanging, settling])
  t.equal(log.length, 3)
})

t.test('an update outside an exchange is carried out at once', async t => {
  const { executor, log } = start()
  executor.event(message)
  t.same(log, ['direct apply at 1', 'direct commit at 2'])
})
