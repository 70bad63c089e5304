// This is apart from embedded.ts, so that a test whose nodes are other processes does not spend seconds on loading a node itself.
import type { JobSpec } from '../../training/index.ts'

export const defaults: JobSpec = {
  model: 'lenet',
  data: 'digits?train=640&test=100',
  strategy: 'allreduce',
  trainers: 1,
  epochs: 1,
  lr: 0.02,
  optimizer: { name: 'sgd', momentum: 0.9 },
  schedule: { policy: 'fixed' },
  seed: 1,
  onSplit: 'wait',
  wait: false,
  logEvery: 1,
  scaleLr: false
}
