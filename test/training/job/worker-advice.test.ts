import t from 'tap'
import { workerAdvice } from '../../../training/job/worker-advice.ts'
import type { JobSpec } from '../../../training/spec/spec.ts'

/** @param nodes - one letter for the node of each GPU */
function advice(spec: Partial<JobSpec>, nodes: string, workers = nodes.length): string {
  const devices = Array.from(nodes, node => ({ node, kind: 'gpu' as const, memory: 2 ** 30 }))
  return workerAdvice(spec as JobSpec, { devices, workers }).join()
}

t.test('gossip and local steps with several trainers in a node are told what --worker node would save', async t => {
  for (const strategy of ['gossip', 'diloco']) t.match(advice({ strategy }, 'aaaabb'), /--worker node.* 2 models .* instead of 6$/)
})

t.test('a job that would save nothing, or has made its choice, is told nothing', async t => {
  t.equal(advice({ strategy: 'allreduce' }, 'aabb'), '')
  t.equal(advice({ strategy: 'gossip', worker: 'node' }, 'aabb'), '')
  t.equal(advice({ strategy: 'diloco', shard: 2 }, 'aabb'), '')
  for (const nodes of ['aaaa', 'abc']) t.equal(advice({ strategy: 'gossip' }, nodes), '')
  t.equal(advice({ strategy: 'gossip' }, 'aaaabb', 4), '')
})
