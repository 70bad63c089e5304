// starts processes
import t from 'tap'
import type { JobSpec } from '../../../../training/index.ts'
import { Watch } from '../../../processes/cluster.ts'
import {
  assertEachEventOnce,
  base,
  client,
  outcome,
  replaceNode,
  SAMPLES,
  start,
  strategiesUnderKill,
  waitForEpochs
} from '../../counts.ts'
import { histogram } from '../../one-hot.ts'
import { COUNTED } from '../../strategies.ts'

/** Each step is the mean over 12 samples, and two or three ranks have equal parts of them. */
const evenSteps: Partial<JobSpec> = { globalBatch: 12, lr: 12 }
/** The steps vary in size and are uneven at the end of an epoch. Without memory, RMSProp moves a weight by the learning rate regardless. */
const unevenSteps: Partial<JobSpec> = { batch: 7, lr: 1, optimizer: { name: 'rmsprop', rho: 0, epsilon: 1e-8 } }

const synchronous: Record<string, Partial<JobSpec>> = {
  allreduce: evenSteps,
  'a codec': { ...unevenSteps, strategyOptions: { codec: 'fp16' } },
  'robust aggregation': { ...unevenSteps, strategyOptions: { aggregate: 'trimmed-mean:0' } },
  'backup workers': { ...unevenSteps, strategyOptions: { 'backup-workers': 1 } },
  'local SGD': { ...evenSteps, strategy: 'local-sgd', repeatRounds: true, strategyOptions: { h: 7 } },
  // BMUF and SlowMo differ from it only in the outer update. An epoch has 60 steps.
  'DiLoCo, with rounds longer than an epoch': {
    ...evenSteps,
    strategy: 'diloco',
    repeatRounds: true,
    strategyOptions: { h: 130, 'outer-lr': 1, 'outer-momentum': 0 }
  }
}

for (const [name, settings] of Object.entries(synchronous)) {
  t.test(`${name}: every sample is applied once per epoch across a kill, a join and a resume, as reported`, async t => {
    const { job, watch } = await start({ ...base, ...settings })
    await replaceNode(job, watch)
    await waitForEpochs(watch, 1)
    await client.stop(job)
    const stopped = await outcome(job, watch)
    const ahead = stopped.samples - stopped.epochs * SAMPLES
    const expected = { [stopped.epochs]: SAMPLES - ahead, ...(ahead > 0 && { [stopped.epochs + 1]: ahead }) }
    t.same(histogram(stopped.weights), expected, `the ${stopped.samples} samples that were reported are in the checkpoint`)

    const epochs = stopped.epochs + 2
    const resumed = await client.submit({ ...base, ...settings, epochs, trainers: 2, resume: stopped.checkpoint })
    const rest = new Watch(client, resumed.job)
    const done = await outcome(resumed.job, rest)
    t.same(histogram(done.weights), { [epochs]: SAMPLES })
    t.equal(done.samples, epochs * SAMPLES)
    t.same([...rest.epochs().keys()], [epochs - 2, epochs - 1], 'the resumed job reports only its own epochs')
    const counts = new Set([...watch.epochs().values(), ...rest.epochs().values()].map(e => `${e.committed}+${e.duplicated}`))
    t.same([...counts], [`${SAMPLES}+0`])
    assertEachEventOnce(t, watch.events)
  })
}

t.test('a node was killed under each strategy that strategies.test.ts leaves to this file', async t => {
  t.same([...strategiesUnderKill].sort(), COUNTED.synchronous.toSorted())
})
