// Tests what a diverged trainer of an asynchronous job and its node decide, without processes.
import t from 'tap'
import { host } from '../../../actors/index.ts'
import { silentLogger } from '../../../common/index.ts'
import { nodeActor } from '../../../jobs/agent/node-actor.ts'
import type { WorkerNotice } from '../../../jobs/worker.ts'
import { DivergenceDetector } from '../../../training/trainer/run/divergence.ts'
import { Reporter } from '../../../training/trainer/session/reporter.ts'
import { engineWith } from '../engines/partial-engine.ts'
import { jobOf } from '../job/jobs.ts'

/** Lets a trainer diverge on node `a` of three voters, and returns whether the node failed the job or restarted the trainer. */
async function outcomeOf(isolation: 'cut off' | 'alone' | undefined, dead: string[]): Promise<string> {
  const outcome = Promise.withResolvers<string>()
  const record = { ...jobOf({ strategy: 'gossip' }), voters: ['a', 'b', 'c'] }
  const workers = new Map([['a/cpu:0', { host: { crash: () => outcome.resolve('restart') } }]])
  const agent = {
    mesh: { peer: 'a', members: () => record.voters.map(peer => ({ peer, state: dead.includes(peer) ? 'dead' : 'alive' })) },
    jobs: new Map([[record.job, { record, workers, add() {} }]]),
    completion: { failFrom: () => outcome.resolve('fail') }
  }
  const node = host(nodeActor(agent as never), 'a', 'a', silentLogger)
  const notify = (notice: WorkerNotice) => node.call('notice', { job: record.job, slot: 'a/cpu:0', trainer: 't', notice })
  const divergence = new DivergenceDetector([], false)
  const arenas = { parameters: new Float32Array(1), optimizer: new Float32Array(0), state: new Float32Array(0) }
  const run = { job: record, arenas, divergence, watchdog: {}, batches: {}, memory: {}, engine: engineWith() }
  const reporter = new Reporter(run as never, { self: 't' } as never, { peer: 'a', notify } as never, silentLogger)
  reporter.onDiverged = () => isolation
  divergence.checkLoss(7, Number.NaN, 8)
  return await outcome.promise
}

t.test('a diverged trainer fails the job only if no healthy one can be on the other side of a partition', async t => {
  t.equal(await outcomeOf(undefined, []), 'fail')
  t.equal(await outcomeOf(undefined, ['b', 'c']), 'fail')
  t.equal(await outcomeOf('cut off', []), 'restart')
  t.equal(await outcomeOf('alone', ['b']), 'fail')
  t.equal(await outcomeOf('alone', ['b', 'c']), 'restart')
})
