import type { Test } from 'tap'
import type { JobSpec } from '../../training/index.ts'
import { strategyNamed } from '../../training/strategies/index.ts'
import { Cluster, spec, until, Watch } from '../processes/cluster.ts'

/** The counts-*.test.ts files kill a node under these strategies, and check the weights sample by sample. */
export const COUNTED = { synchronous: ['allreduce', 'local-sgd', 'diloco'], asynchronous: ['softsync', 'gossip', 'd-psgd', 'ad-psgd'] }

const SAMPLES = 2000
/** Guessing scores 0.1, and this small model ends near 0.7. */
const MIN_ACCURACY = 0.5

/** The settings of the strategies whose defaults do not suit a job this short. */
const settings: Record<string, Partial<JobSpec>> = {
  bmuf: { strategyOptions: { h: 4, 'block-momentum': 0.3 } },
  slowmo: { strategyOptions: { h: 4, beta: 0.4 } },
  diloco: { strategyOptions: { h: 10 }, lr: 0.005 },
  'streaming-diloco': { strategyOptions: { h: 8, fragments: 2 }, lr: 0.005 },
  sparseloco: { strategyOptions: { h: 4, density: 0.1 } },
  demo: { lr: 0.002 },
  noloco: { strategyOptions: { h: 5 } },
  softsync: { strategyOptions: { momentum: 0.5 }, lr: 0.04 },
  fasgd: { lr: 0.001 },
  'dc-asgd': { lr: 0.05 },
  ssp: { lr: 0.1 }
}

/**
 * Adds a test for each strategy: it trains on three nodes, one of which is killed and replaced. The job is stopped once the new node trains
 * and the model is accurate enough. The tests share one mesh.
 */
export async function testKillAndJoin(t: Test, strategies: string[]): Promise<void> {
  const cluster = await Cluster.create(t)
  const { client } = await cluster.join('first')
  const others = await Promise.all([cluster.join('second'), cluster.join('third')])
  for (const strategy of strategies) {
    t.test(`${strategy}: the job keeps learning and loses no sample when a node is killed and another joins`, async t => {
      await cluster.members(3)
      const base = { model: 'mlp?hidden=32', data: `digits?train=${SAMPLES}&test=200`, batch: 32, lr: 0.02, epochs: 1000 }
      const repeats = strategyNamed(strategy).rounds && ({ repeatRounds: true } as const)
      const { job } = await client.submit(spec({ ...base, strategy, ...repeats, ...settings[strategy] }))
      // A job that a failed test leaves behind would take the devices of the next test.
      t.teardown(async () => t.passing() || (await client.stop(job)))
      const watch = new Watch(client, job)
      const trainers = () => new Set(watch.events.flatMap(e => (e.type === 'metrics' ? [e.trainer] : [])))
      await until('three trainers to train', () => trainers().size >= 3)
      const before = trainers()
      others.push(await cluster.replace(others.shift()!, `after-${strategy}`, watch))
      const first = await watch.event('the new trainer to train', e => e.type === 'metrics' && !before.has(e.trainer))
      t.ok(first.type === 'metrics' && Number.isFinite(first.loss), 'the new trainer has a finite loss')

      const sinceJoin = () => watch.events.slice(watch.events.indexOf(first))
      await until('the end of an epoch', () => sinceJoin().some(e => e.type === 'epoch'))
      await until(`an accuracy of ${MIN_ACCURACY}`, () =>
        sinceJoin().some(e => e.type === 'evaluation' && (e.accuracy ?? 0) >= MIN_ACCURACY)
      )
      t.comment(`test accuracies: ${watch.events.flatMap(e => (e.type === 'evaluation' ? [e.accuracy] : [])).join(' ')}`)
      t.same(new Set(Array.from(watch.epochs().values(), epoch => epoch.committed)), new Set([SAMPLES]), 'every epoch commits every sample')
      await client.stop(job)
      t.equal((await client.job(job)).state, 'stopped')
    })
  }
}
