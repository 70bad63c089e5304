import type { Submission } from '../../jobs/index.ts'
import type { JobSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { strategies } from '../strategies/index.ts'

/** Says what `--worker node` would save a job whose trainers each exchange a whole model, although several of them share a node. */
export function workerAdvice(spec: JobSpec, { devices = [], workers }: Pick<Submission, 'devices' | 'workers'>): string[] {
  // The submitting node does not load a plug-in.
  const { synchronous = true, rounds = false } = strategies.get(spec.strategy) ?? {}
  if (spec.worker !== undefined || (synchronous && !rounds) || splitOf(spec) !== undefined) return []
  const gpus = devices.filter(({ kind }) => kind === 'gpu')
  const sizes = Array.from(Map.groupBy(gpus.length >= workers ? gpus : devices, ({ node }) => node).values(), own => own.length)
  // However such a job is placed, it has several nodes, and several trainers on one of them.
  if (sizes.length < 2 || workers <= Math.max(sizes.length, ...sizes)) return []
  return [
    `${workers} trainers on ${sizes.length} nodes each exchange their own model; with --worker node, those of a node sum their ` +
      `gradients first, and ${sizes.length} models are exchanged instead of ${workers}`
  ]
}
