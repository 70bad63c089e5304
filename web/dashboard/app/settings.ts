import { effectiveSettings } from '../../../training/spec/effective-settings.ts'
import type { JobStatus } from '../../api-types.ts'
import { commitOf, hasOwnLoop } from './format.ts'

/** Returns the settings that a job runs with as a flat list of texts, with names such as `optimizer.momentum`. */
export function settingsOf(job: JobStatus): Map<string, string> {
  const flatten = (value: unknown, name: string): [string, string][] => {
    if (name.startsWith('env.')) return [[name, '(not stored)']]
    if (typeof value !== 'object' || value === null) return [[name, String(value)]]
    if (Array.isArray(value)) return [[name, JSON.stringify(value)]]
    return Object.entries(value).flatMap(([key, inner]) => flatten(inner, name === '' ? key : `${name}.${key}`))
  }
  const settings = new Map(flatten(effectiveSettings(job.spec), '').sort(([a], [b]) => a.localeCompare(b)))
  if (hasOwnLoop(job)) {
    // These are placeholders: a script has its own data, and reports its epochs when it starts.
    settings.delete('data')
    if (job.step === 0) settings.delete('epochs')
  }
  if (job.revision !== undefined) settings.set('commit', commitOf(job)!)
  return settings
}
