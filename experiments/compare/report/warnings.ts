import type { Study } from '../study.ts'
import { shortList } from './wording.ts'

/** Returns each warning of a comparison once, with the strategies whose runs gave it. */
export function warningsOf({ warnings = [], reported, baselines }: Study): string[] {
  const runs = [...reported.results, ...(baselines?.runs.results ?? [])]
  const failures = [...(baselines?.tuning.failures ?? []), ...(baselines?.runs.failures ?? [])]
  const given = [
    ...runs.flatMap(run => (run.warnings ?? []).map(text => ({ label: run.spec.label, text }))),
    ...failures.map(({ spec, error }) => ({ label: spec.label, text: `this baseline failed: ${error}` }))
  ].filter(({ text }) => !warnings.includes(text))
  const byText = Map.groupBy(given, ({ text }) => text)
  return [...warnings, ...[...byText].map(([text, own]) => `${shortList([...new Set(own.map(({ label }) => label))])}: ${text}`)]
}
