import { effectiveSettings } from '../../../actors/training/job/effective-settings.ts'
import type { JobStatus } from '../../api-types.ts'

/** Returns the settings that a job runs with as a flat list of texts, with names such as `optimizer.momentum`. */
export function settingsOf({ spec }: JobStatus): Map<string, string> {
  const flatten = (value: unknown, name: string): [string, string][] => {
    if (name.startsWith('env.')) return [[name, '(not stored)']]
    if (typeof value !== 'object' || value === null) return [[name, String(value)]]
    if (Array.isArray(value)) return [[name, JSON.stringify(value)]]
    return Object.entries(value).flatMap(([key, inner]) => flatten(inner, name === '' ? key : `${name}.${key}`))
  }
  return new Map(flatten(effectiveSettings(spec), '').sort(([a], [b]) => a.localeCompare(b)))
}
