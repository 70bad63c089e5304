import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { isLossScaleState } from '../../../training/checkpoint/loss-scale.ts'
import { codecNames } from '../../../training/compression/codecs.ts'
import { TAIL } from '../../../training/engines/arenas.ts'
import type { Batch, Outcome } from '../../../training/engines/engine.ts'
import { checkPrecision } from '../../../training/engines/numerics.ts'
import { checkDeterministic } from '../../../training/job/checks.ts'
import { strategies, strategyNamed } from '../../../training/strategies/index.ts'
import { DivergenceDetector } from '../../../training/trainer/run/divergence.ts'
import { LossScaler } from '../../../training/trainer/run/loss-scaler.ts'
import { World } from '../strategies/harness.ts'

const SIZE = 64
const STEPS = 12
const NAMES = ['a', 'b', 'c']
const outcome = (lossSum = 1): Outcome => ({ lossSum, denominator: 2, correct: 0, computeMs: 0 })

/** Trains three trainers on a quadratic. Trainer b overflows in step 3, and has a NaN loss in step 6. */
function train(strategy: string, options: Record<string, unknown> = {}, buckets = [0]) {
  const trainers = new Map(
    NAMES.map(name => {
      const scaler = new LossScaler({ buckets }, new DivergenceDetector([], false))
      return [name, { scaler, skipped: [] as number[], denominator: 0 }]
    })
  )
  const world = new World({
    ...{ strategy: strategyNamed(strategy), options, rng: createRng(strategy), size: SIZE, tail: TAIL, buckets, rate: 0.1 },
    matrices: [{ offset: 0, rows: 8, columns: 8 }],
    samples: ({ name }) => trainers.get(name)!.denominator,
    engine: {
      gradients({ name, arenas: { gradients, parameters } }, step) {
        for (let i = 0; i < SIZE; i++) gradients[i] = 2 * (parameters[i] - 1 - Math.sin(i) / 2)
        const loss = name === 'b' && step === 6 ? Number.NaN : 1
        if (name === 'b' && step === 3) gradients[5] = Number.POSITIVE_INFINITY
        gradients.set([loss, 2, 0, 2], SIZE)
        const own = trainers.get(name)!
        own.denominator = own.scaler.screen(outcome(loss), gradients, 2, buckets.length > 1).denominator
      },
      apply({ name, arenas: { gradients, parameters } }, step, scale) {
        const { scaler, skipped } = trainers.get(name)!
        const denominator = gradients[SIZE + 1]
        if (scaler.skips(step, gradients)) skipped.push(step)
        else if (denominator > 0) for (let i = 0; i < SIZE; i++) parameters[i] -= (0.1 * scale * gradients[i]) / denominator
      }
    }
  })
  for (const name of NAMES) world.add(name).lastStep = STEPS
  world.group(1, NAMES, () => 0)
  world.run(() => world.alive.every(({ applied }) => applied === STEPS))
  const all = [...trainers.values()]
  // The scratch arenas hold encoded bits, but a residual or a peer's update that is not finite would reach these.
  const kept = world.alive.flatMap(({ arenas }) => [...arenas.parameters, ...arenas.state])
  return {
    summary: {
      skipped: all.map(({ skipped }) => skipped.join()),
      scales: all.map(({ scaler }) => Math.log2(scaler.save().scale)),
      finite: kept.every(Number.isFinite),
      trained: world.alive.every(({ arenas }) => arenas.parameters.some(value => value > 0))
    },
    replicas: new Set(world.alive.map(({ arenas }) => arenas.parameters.join())).size
  }
}

t.test('all ranks of an allreduce skip the same steps and halve their scales, with every codec and with buckets', async t => {
  const summary = { skipped: ['3,6', '3,6', '3,6'], scales: [14, 14, 14], finite: true, trained: true }
  const variants = [{}, ...codecNames.map(codec => ({ codec })), { codec: 'top-k:0.2', 'momentum-correction': 0.5 }]
  for (const options of variants) t.same(train('allreduce', options), { summary, replicas: 1 }, JSON.stringify(options))
  t.same(train('allreduce', { stages: 2 }, [32, 0]), { summary, replicas: 1 }, 'buckets')
  t.same(train('demo'), { summary, replicas: 1 }, 'demo')
})

t.test('with local steps or a parameter server, only the trainer that overflows skips, and no peer gets an infinity', async t => {
  const summary = { skipped: ['', '3,6', ''], scales: [16, 14, 16], finite: true, trained: true }
  for (const name of strategies.keys()) if (name !== 'allreduce' && name !== 'demo') t.same(train(name).summary, summary, name)
  for (const name of ['local-sgd', 'downpour']) t.same(train(name, { codec: 'top-k:0.2' }).summary, summary, `${name} with error feedback`)
})

t.test('under robust aggregation, a rank that overflows has no vote and cannot veto the step', async t => {
  const summary = { skipped: ['', '', ''], scales: [16, 14, 16], finite: true, trained: true }
  t.same(train('allreduce', { aggregate: 'median' }), { summary, replicas: 1 })
})

t.test('with backup workers, all ranks agree on whether a step is skipped', async t => {
  const { summary, replicas } = train('allreduce', { 'backup-workers': 1 })
  t.same([new Set(summary.skipped).size, summary.finite, replicas], [1, true, 1])
})

/** A scaler on its own. `step` takes one step with the given gradient and returns whether it was skipped. */
function alone(outvoted = false) {
  const divergence = new DivergenceDetector([], outvoted)
  const scaler = new LossScaler({}, divergence)
  let steps = 0
  const step = (gradient: number, result = outcome()) => {
    const gradients = Float32Array.of(gradient, result.lossSum, 2, 0, 2)
    scaler.screen(result, gradients, 2)
    return scaler.skips(++steps, gradients)
  }
  return { divergence, scaler, step }
}

t.test('the scale doubles after 2,000 good steps in a row, and a checkpoint keeps the count', async t => {
  const first = alone()
  for (let i = 0; i < 1500; i++) first.step(i === 499 ? Number.NaN : 1)
  const saved = JSON.parse(JSON.stringify(first.scaler.save()))
  t.same(saved, { scale: 2 ** 15, goodSteps: 1000, skippedSteps: 1 })
  t.same([saved, { ...saved, scale: null }, 7, undefined].map(isLossScaleState), [true, false, false, false])
  const { scaler, step } = alone()
  scaler.restore(saved)
  for (let i = 0; i < 999; i++) step(1)
  t.equal(scaler.save().scale, 2 ** 15)
  step(1)
  t.same(scaler.metrics(), { lossScale: 2 ** 16, skippedSteps: 1 })
})

t.test('the engine gets the scale divided by the number of labels, because it differentiates their sum', async t => {
  const scales: unknown[] = []
  for (const data of [new Int32Array(8), new Int32Array(8 * 32), new Float32Array(8 * 32)]) {
    await alone().scaler.compute({ count: 8, labels: { data } } as Batch, new Float32Array(5), {}, async ({ lossScale }) => {
      scales.push(lossScale)
      return outcome()
    })
  }
  t.same(scales, [2 ** 13, 2 ** 8, 2 ** 13])
})

t.test('gradients that stay on a device are judged by the engine, not by the stale arena', async t => {
  const { scaler, step } = alone()
  t.equal(step(Number.NaN, { ...outcome(), overflow: false }), false)
  t.equal(step(1, { ...outcome(3), overflow: true }), true)
  t.same(scaler.metrics(), { lossScale: 2 ** 15, skippedSteps: 1, loss: 1.5 })
})

t.test('only overflows that persist at the smallest scale are a divergence', async t => {
  for (const outvoted of [false, true]) {
    const { divergence, step } = alone(outvoted)
    for (let i = 0; i < 25; i++) step(i === 20 ? 1 : Number.POSITIVE_INFINITY)
    t.equal(divergence.error, undefined)
    step(Number.POSITIVE_INFINITY)
    if (outvoted) t.equal(divergence.error, undefined, 'one trainer does not fail a job with robust aggregation')
    else t.match(divergence.error?.message, /^training diverged at step 26: float16 overflows .* loss scale of 1; .*--precision fp32/)
  }
})

t.test('a loss that is not finite gives one warning, and a run that skipped all its steps fails', async t => {
  const { divergence, scaler, step } = alone()
  const warnings: string[] = []
  divergence.onSkipped = message => warnings.push(message)
  for (let i = 0; i < 3; i++) step(1, outcome(Number.NaN))
  t.match(warnings, { length: 1, 0: /loss of a batch is NaN/ })
  t.doesNotThrow(() => scaler.checkTrained(4))
  t.throws(() => scaler.checkTrained(3), /the model is untrained/)
})

t.test('settings that a device or a strategy cannot honour are refused or reported', async t => {
  for (const provider of ['cpu', 'webgpu'])
    t.throws(() => checkPrecision({ precision: 'bf16' }, provider), { exitCode: 2, message: /CUDA/ })
  t.same([checkPrecision({ precision: 'bf16' }, 'cuda'), checkPrecision({ precision: 'fp16' }, 'webgpu')], [[], []])
  t.match(checkPrecision({ precision: 'fp16' }, 'cpu'), [/computes in float32/])
  t.doesNotThrow(() => checkDeterministic({ deterministic: true, strategy: 'diloco' }))
  t.throws(() => checkDeterministic({ deterministic: true, strategy: 'gossip' }), /requires a synchronous strategy/)
  const strategyOptions = { 'backup-workers': 1 }
  t.throws(() => checkDeterministic({ deterministic: true, strategy: 'allreduce', strategyOptions }), /--backup-workers/)
})
