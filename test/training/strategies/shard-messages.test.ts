// runs long
import * as fc from 'fast-check'
import t from 'tap'
import type { StrategyEffect } from '../../../training/exchange/strategy.ts'
import { decodeShard, type ShardMessage, sendShardMessage } from '../../../training/strategies/sharded/shard-messages.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
t.comment(`SEED=${seed}`)

const message = fc.record({
  type: fc.constantFrom('push', 'exchange', 'fetch', 'reply', 'moved', 'hello', 'rest', 'query', 'give', 'pace', 'call'),
  shard: fc.nat(65535),
  seq: fc.nat(2 ** 32 - 1),
  attempt: fc.nat(65535),
  clock: fc.maxSafeNat(),
  value: fc.double({ min: 0, max: 2 ** 31, noNaN: true }).map(Math.abs)
}) as fc.Arbitrary<ShardMessage>

const account = fc.record({
  updates: fc.maxSafeNat(),
  count: fc.nat(4096),
  last: fc
    .array(fc.tuple(fc.string({ unit: 'binary', minLength: 1 }), fc.nat(2 ** 32 - 1)), { maxLength: 20 })
    .map(entries => new Map(entries))
})

const anything = fc.oneof(
  message,
  message.map((m): ShardMessage => ({ ...m, wantsMirror: true })),
  message.map((m): ShardMessage => ({ ...m, type: 'have', value: 0 })),
  fc.tuple(message, account).map(([m, account]): ShardMessage => ({ ...m, type: 'have', value: 1, account }))
)

function encode(m: ShardMessage): Uint8Array {
  const effects: StrategyEffect[] = []
  sendShardMessage('x', m, effects)
  return (effects[0] as { body: Uint8Array }).body
}

t.test('every message survives encoding and decoding', async t => {
  await fc.assert(
    fc.property(anything, m => t.same(decodeShard(encode(m)), m)),
    { seed }
  )
})

t.test('truncated, extended or altered messages are refused or read within their bounds', async () => {
  const damage = fc.record({ at: fc.nat(), to: fc.nat(255), more: fc.uint8Array({ maxLength: 5 }) })
  await fc.assert(
    fc.property(anything, damage, (m, { at, to, more }) => {
      const body = encode(m)
      if (decodeShard(body.subarray(0, at % body.length)) !== undefined) return false
      if (more.length > 0 && decodeShard(Uint8Array.of(...body, ...more)) !== undefined) return false
      body[at % body.length] = to
      const read = decodeShard(body)
      return read === undefined || (read.clock >= 0 && (read.account?.last.size ?? 0) < body.length)
    }),
    { seed, numRuns: 2000 }
  )
})
