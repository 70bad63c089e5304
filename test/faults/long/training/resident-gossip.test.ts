// starts processes
// Gossip with the optimizer on a device, whose copies race with the exchanges. The weights count the samples, so a lost update shows.
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { startEmbedded } from '../../../../node/index.ts'
import type { JobSpec } from '../../../../training/index.ts'
import { checkpointOf, type Run, train } from '../../../processes/embedded.ts'
import { WEIGHTS } from '../../slow-copies-engine.ts'

const [SAMPLES, EPOCHS] = [320, 2]
const base: Partial<JobSpec> = {
  ...{ engine: 'slow-copies', model: 'counts', data: `digits?train=${SAMPLES}&test=8`, epochs: EPOCHS, batch: 4, lr: 1 },
  ...{ optimizer: { name: 'sgd', momentum: 0 }, checkpointEvery: 7, evaluateEvery: 11 }
}

const node = await startEmbedded({ trainers: 2, engines: [fileURLToPath(new URL('../../slow-copies-engine.ts', import.meta.url))] })
t.teardown(() => node.close())

async function modelOf({ job }: Run): Promise<number[]> {
  return JSON.parse(Buffer.concat(await Array.fromAsync(node.file(job, 'model.json'))).toString())
}

/** Returns the number of samples that the trainers have applied, which includes those that both have taken. */
function appliedBy({ events }: Run): number {
  return events.filter(event => event.type === 'metrics').length * base.batch!
}

t.test('ad-psgd loses neither an update on the device nor an average on the host', async t => {
  const run = await train(node, { ...base, strategy: 'ad-psgd', trainers: 2, wait: true })
  const total = (await modelOf(run)).reduce((sum, weight) => sum + weight, 0)
  t.ok(appliedBy(run) >= SAMPLES * EPOCHS)
  // The strategy keeps the mean of the replicas.
  t.ok(Math.abs(2 * total - appliedBy(run)) < 0.01, `the mean holds ${2 * total} of ${appliedBy(run)} samples`)
})

t.test('a trainer that has nobody to gossip with copies only for checkpoints and evaluations, which see its latest state', async t => {
  const run = await train(node, { ...base, strategy: 'gossip', checkpointEvery: 1000, evaluateEvery: 1000, epochs: 1 })
  const reports = run.events.filter(event => event.type === 'metrics')
  t.match(reports.at(-1), { step: SAMPLES / base.batch!, bytesToDevice: 4 * WEIGHTS, bytesFromDevice: 0 })
  const expected = Array(WEIGHTS).fill(SAMPLES / WEIGHTS)
  t.same(await modelOf(run), expected)
  t.same([...(await checkpointOf(node, run, reports.length)).get('counts')!], expected)
})
