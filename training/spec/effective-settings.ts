// The dashboard imports this file, so it loads nothing heavy.

import { loopOf } from './loop-owner.ts'
import type { JobSpec } from './spec.ts'

/** The settings that a job trains with. Those that its script or its model's file decides are absent. */
export type EffectiveSettings = Partial<Omit<JobSpec, 'optimizer'>> &
  Pick<JobSpec, 'model' | 'data'> & { optimizer?: Partial<JobSpec['optimizer']> }

/** What a node finds out about a job's settings when it runs the job's Python code. */
export type FoundSettings = Partial<
  Pick<JobSpec, 'epochs' | 'globalBatch' | 'seed' | 'ownSeed' | 'drawnSeed' | 'compiled' | 'strategyOptions'>
>

/** Removes the fields that every specification has, but whose values this job does not use. */
export function effectiveSettings(spec: EffectiveSettings): EffectiveSettings {
  const settings = { ...spec }
  if (loopOf(spec).callsOptimizer) {
    for (const name of ['batch', 'lr', 'scaleLr', 'optimizer', 'schedule'] as const) delete settings[name]
    if (spec.ownSeed) delete settings.seed
  }
  for (const name of spec.compiled ?? []) delete settings[name]
  // Clipping comes before any optimizer.
  const clipNorm = spec.optimizer?.clipNorm
  if (spec.compiled?.includes('optimizer') && clipNorm !== undefined) settings.optimizer = { clipNorm }
  return settings
}

export function seedSetting({ seed, ownSeed, drawnSeed }: JobSpec): FoundSettings {
  return ownSeed ? { ownSeed, ...(drawnSeed !== undefined && { drawnSeed }) } : { seed }
}

export function foundSettings(spec: JobSpec): FoundSettings {
  const { epochs, globalBatch, compiled } = spec
  if (loopOf(spec).plansEpochs) return { epochs, globalBatch, ...seedSetting(spec) }
  return compiled === undefined ? {} : { compiled }
}
