import t from 'tap'
import { wantsBuckets } from '../../../training/trainer/run/chosen-buckets.ts'
import { jobOf } from '../job/jobs.ts'

t.test('the default engine chooses buckets on CUDA where gradients cross the host', async t => {
  const job = (spec: Parameters<typeof jobOf>[0], voters = ['a']) => jobOf({ strategy: 'allreduce', trainers: 'all', ...spec }, voters)
  t.ok(wantsBuckets(job({}, ['a', 'b']), 'cuda', 1), "a node's only GPU in a mesh of several nodes")
  t.ok(wantsBuckets(job({ trainers: 2 }), 'cuda', 1), "a node's only GPU in a job that waits for another trainer")
  t.ok(wantsBuckets(job({ deterministic: true }), 'cuda', 4), 'a job that avoids NCCL')
  t.ok(wantsBuckets(job({ exchange: 'host' }), 'cuda', 4))
  t.notOk(wantsBuckets(job({}), 'cuda', 1), 'the only GPU of the only node')
  t.notOk(wantsBuckets(job({}, ['a', 'b']), 'cuda', 4), 'GPUs that sum through NCCL')
  t.notOk(wantsBuckets(job({ trainers: 1, exchange: 'host' }), 'cuda', 1))
  t.ok(wantsBuckets(job({ engine: 'pytorch' }), 'cuda', 4), "PyTorch's buckets also serve NCCL")
})
