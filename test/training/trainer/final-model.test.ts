import t from 'tap'
import { orAborted, pause, silentLogger } from '../../../common/index.ts'
import { FinalModel, type FinalModelInit } from '../../../training/trainer/loops/final-model.ts'
import { decodeMessage, encodeMessage, type TrainerMessage } from '../../../training/trainer/network/messages.ts'
import { ManualClock } from '../../manual-clock.ts'

/** The transfer of a `slow` trainer takes a minute, and that of a `stuck` one never moves. */
type Kind = 'healthy' | 'silent' | 'stuck' | 'slow' | 'empty'

const weightOf = (i: number) => 1 + (i % 7) / 4

/** Trainer 0 collects. Trainer i has the parameters [i, −∞] and the accuracy 1 / (1 + i). */
async function collect(count: number, kindOf: (i: number) => Kind = () => 'healthy') {
  const clock = new ManualClock()
  const { signal } = new AbortController()
  const sent = new Map<string, Uint8Array>()
  const received = new Array(count).fill(0)
  const models: FinalModel[] = received.map((_, self) => {
    const channel = (peer: string) => ({
      get statistics() {
        return { bytesReceived: kindOf(Number(peer)) === 'stuck' ? 0 : clock.now() * 100 }
      },
      send: async (id: string, bytes: Uint8Array) => sent.set(id, bytes),
      async receive(id: string, into: Uint8Array, { signal }: { signal: AbortSignal }) {
        if (kindOf(Number(peer)) === 'stuck') await orAborted(new Promise(() => {}), 'the transfer', signal)
        if (kindOf(Number(peer)) === 'slow') await pause(clock, 60_000, signal)
        into.set(sent.get(id)!)
        received[self]++
      }
    })
    const send = (to: string, original: TrainerMessage) => {
      const [model, kind] = [models[Number(to)], kindOf(Number(to))]
      const message = decodeMessage(encodeMessage(original))
      if (message.type === 'final' && kind !== 'silent') void model.answer(String(self), message, Promise.resolve(true), signal)
      if (message.type === 'weight' || message.type === 'averaging') model.receive(String(self), message)
    }
    return new FinalModel({
      clock,
      logger: silentLogger,
      run: { arenas: { parameters: Float32Array.of(self, Number.NEGATIVE_INFINITY) } },
      peers: { self: String(self), channel, send },
      evaluator: { evaluate: async ([i]: Float32Array) => ({ accuracy: 1 / (1 + i) }) },
      weight: () => (kindOf(self) === 'empty' ? 0 : weightOf(self)),
      withParameters: async (read: () => Iterable<number>) => Array.from(read())
    } as unknown as FinalModelInit)
  })
  const collecting = models[0].collect([...models.keys()].slice(1).map(String), true, signal)
  while ((await Promise.race([collecting, clock.advance(1000)])) === undefined);
  return { ...(await collecting), received }
}

const meanOf = (trainers: number[]) =>
  trainers.reduce((sum, i) => sum + i * weightOf(i), 0) / trainers.reduce((sum, i) => sum + weightOf(i), 0)

t.test('512 replicas are each sent once, and no trainer receives more than eight', async t => {
  const { mean, received, ...summary } = await collect(512)
  t.ok(Math.abs(mean[0] / meanOf([...received.keys()]) - 1) < 1e-6)
  t.equal(mean[1], Number.NEGATIVE_INFINITY)
  t.match(summary, { replicas: 512, missing: 0, worst: 1 / 512 })
  t.same([Math.max(...received), received.reduce((a, b) => a + b)], [8, 511])
})

t.test('wherever a trainer is in the tree, its failure costs only its own replica', async t => {
  for (const kind of ['silent', 'stuck', 'slow', 'empty'] as const) {
    for (const remainder of [0, 1, 2]) {
      const isAffected = (i: number) => i > 0 && i % 3 === remainder
      const { mean, received, replicas, missing } = await collect(100, i => (isAffected(i) ? kind : 'healthy'))
      const included = [...received.keys()].filter(i => kind === 'slow' || !isAffected(i))
      t.same([replicas, missing], [included.length, kind === 'empty' ? 0 : 100 - included.length], kind)
      t.ok(Math.abs(mean[0] / meanOf(included) - 1) < 1e-6, kind)
    }
  }
})

t.test('a collector without parameters takes those of the others', async t => {
  t.same([...(await collect(2, i => (i === 0 ? 'empty' : 'healthy'))).mean], [1, Number.NEGATIVE_INFINITY])
  t.equal((await collect(2, () => 'empty')).replicas, 0)
})
