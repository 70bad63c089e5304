// runs long
import t from 'tap'
import { checkCodec, checkOptimizer, checkStrategy } from '../../experiments/conformance/index.ts'
import { type Codec, codecNamed } from '../../training/compression/codecs.ts'
import { type ExchangeStrategy, type StrategyEffect, type StrategyEvent, strategyNamed } from '../../training/strategies/index.ts'
import { type OptimizerPlugin, segmentOptimizer } from '../../training/toolkit/optimizer-plugin.ts'
import type { SegmentUpdate } from '../../training/toolkit/segments.ts'

const steps = 60

/** Returns a built-in strategy whose effects pass through `change`. */
function changed(name: string, change: (effects: StrategyEffect[], event: StrategyEvent) => StrategyEffect[]): ExchangeStrategy {
  const strategy = strategyNamed(name)
  return { ...strategy, step: (state, event, env) => change(strategy.step(state, event, env), event) }
}
const after = (type: StrategyEffect['type'], extra: (effect: any) => StrategyEffect) => (effects: StrategyEffect[]) =>
  effects.flatMap(effect => (effect.type === type ? [effect, extra(effect)] : [effect]))
const first = { arena: 'parameters', offset: 0, length: 1 } as const

t.test('a built-in strategy of each family passes', async t => {
  for (const name of ['allreduce', 'local-sgd', 'gossip', 'downpour']) await t.resolves(checkStrategy(strategyNamed(name), { steps }), name)
})

t.test('a strategy passes although its many local steps undo each exchange', () => checkStrategy(strategyNamed('noloco')))

t.test('each kind of mistake in a strategy is found', async t => {
  let calls = 0
  const kernel: StrategyEffect = { type: 'kernel', into: first, inputs: [], run: () => JSON.parse('') }
  const mistakes: [ExchangeStrategy, RegExp][] = [
    [changed('allreduce', effects => [...effects, kernel]), /threw in a kernel: SyntaxError/],
    [
      changed(
        'gossip',
        after('send', ({ range }) => ({ type: 'fill', into: range, value: 0 }))
      ),
      /with 'fill' while it is being sent/
    ],
    [
      changed(
        'gossip',
        after('receive', ({ into }) => ({ type: 'fill', into, value: 0 }))
      ),
      /is being received into it/
    ],
    [
      changed(
        'allreduce',
        after('apply', effect => effect)
      ),
      /applies step 1 after step 1/
    ],
    [changed('allreduce', effects => effects.filter(e => e.type !== 'compute' || e.step < 5)), /with 4 trainers: the strategy stops after/],
    [changed('allreduce', effects => effects.map(e => (e.type === 'apply' ? { ...e, scale: 0 } : e))), /does not learn/],
    [
      changed(
        'allreduce',
        after('apply', () => ({ type: 'offset', into: first, value: 1e-6 * calls++ }))
      ),
      /its replicas differ/
    ],
    [
      changed(
        'gossip',
        after('apply', () => ({ type: 'offset', into: first, value: 1e-6 * calls++ }))
      ),
      /different results for the same seed/
    ],
    [changed('gossip', effects => effects.filter(e => e.type === 'apply' || e.type === 'compute')), /as far apart as no exchange/],
    [changed('allreduce', (effects, event) => (event.type === 'group' && event.step > 0 ? [] : effects)), /when a trainer is killed/],
    [{ ...strategyNamed('gossip'), restore: () => JSON.parse('') }, /resume from a checkpoint: the strategy threw in restore\(\)/]
  ]
  for (const [strategy, message] of mistakes) await t.rejects(checkStrategy(strategy, { steps }), { message })
})

t.test('the built-in codecs pass, and each kind of mistake in a codec is found', async t => {
  for (const name of ['none', 'fp16', 'bf16', 'int8', 'top-k', 'sign', 'qsgd']) t.doesNotThrow(() => checkCodec(codecNamed(name)), name)
  const none = codecNamed('none')
  const mistakes: [Partial<Codec>, RegExp][] = [
    [{ encode: (from, into) => new Float32Array(into.buffer).set(from) }, /writes outside of 'into' in encode/],
    [{ encode: (from, into) => into.set(from.fill(0)) }, /changes 'from'/],
    [{ encode: (from, into) => into.set(from.map(x => x * Math.random())) }, /different results for the same seed/],
    [{ encode: (from, into) => into.set(from.subarray(0, 3)) }, /depends on what 'into' held/],
    [{ decode: (from, into) => into.set(from) === undefined }, /must add to 'into'/],
    [{ decode: (() => {}) as any }, /must return true or false from decode/],
    [{ words: n => n / 2 }, /returned 0.5 from words\(1\)/],
    [{ ...codecNamed('top-k:0.1'), feedback: false }, /set 'feedback: true'/]
  ]
  for (const [change, message] of mistakes) t.throws(() => checkCodec({ ...none, ...change }), { message })
})

t.test('plain SGD passes, and each kind of mistake in an optimizer is found', async t => {
  const optimizer = (rule: () => (update: SegmentUpdate<Float32Array>, i: number) => unknown): OptimizerPlugin => ({
    name: 'test',
    defaults: {},
    create(_, layout) {
      const each = rule()
      const update = (update: SegmentUpdate<Float32Array>) => {
        for (let i = 0; i < update.w.length; i++) each(update, i)
      }
      return segmentOptimizer({ name: 'test', layout, parts: [], update })
    }
  })
  const sgd = ({ w, g, rate, scale }: SegmentUpdate<Float32Array>, i: number) => (w[i] -= rate * scale * g[i])
  t.doesNotThrow(() => checkOptimizer(optimizer(() => sgd)))
  const mistakes: [Parameters<typeof optimizer>[0], RegExp][] = [
    [() => (update, i) => sgd({ ...update, scale: 1 / 16 }, i), /must multiply the gradients by 'scale'/],
    [() => (update, i) => sgd({ ...update, rate: 0 }, i), /does not learn/],
    [() => (update, i) => (update.g[i] = sgd(update, i)), /changes the gradients/],
    [
      () => {
        let count = 0
        return (update, i) => sgd({ ...update, rate: update.rate / (1 + count++ / 10_000) }, i)
      },
      /keep all state in 'state'/
    ]
  ]
  for (const [rule, message] of mistakes) t.throws(() => checkOptimizer(optimizer(rule)), { message })
})
