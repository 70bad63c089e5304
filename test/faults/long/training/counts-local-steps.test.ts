// starts processes
import { join } from 'node:path'
import t from 'tap'
import type { JobSpec } from '../../../../training/index.ts'
import { until } from '../../../processes/cluster.ts'
import { client, cluster, outcome, replaceNode, start } from '../../counts.ts'
import { histogram, oneHotJob, repeatedSteps } from '../../one-hot.ts'

/** No job reaches the end of its first epoch or of a whole round. */
const SAMPLES = 2 ** 17
const h = 40_000
const BATCH = 12
const base = { ...(await oneHotJob(join(cluster.folder, 'large'), SAMPLES)), globalBatch: BATCH, lr: BATCH, logEvery: 1 }

const strategies: Record<string, JobSpec['strategyOptions']> = {
  diloco: { h },
  'streaming-diloco': { h },
  sparseloco: { h, density: 1, bits: 32, average: 'all' }
}

for (const [strategy, strategyOptions] of Object.entries(strategies)) {
  t.test(`${strategy}: a join and a stop undo nothing, and a kill loses only that trainer's samples`, async t => {
    const { job, watch } = await start({ ...base, strategy, strategyOptions })
    await replaceNode(job, watch)
    const reached = watch.step() + 10
    await until('more local steps', () => watch.step() >= reached)
    await client.stop(job)
    const { weights, samples } = await outcome(job, watch)
    const { step } = await client.job(job)
    t.ok(step >= reached, `the checkpoint is of step ${step}`)
    t.equal(repeatedSteps(watch.events), 0, `no step is repeated in generations of ${watch.generations()} trainers`)

    const log = watch.events.flatMap(e => (e.type === 'log' ? e.message : [])).join('\n')
    const [lost, last] = /(\d+) samples of the steps 1 to (\d+) were lost/.exec(log)!.slice(1).map(Number)
    t.equal(lost, (last * BATCH) / 3)
    t.equal(samples, step * BATCH - lost)
    // The first round is the mean of two trainers, each of which had a third of every step.
    t.same(histogram(weights), { 0: SAMPLES - samples, 1: (step - last) * BATCH, 1.5: 2 * lost })
  })
}
