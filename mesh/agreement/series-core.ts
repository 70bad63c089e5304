import type { AgreementState, Decision } from './state.ts'

/** Parses a key of the form `SERIES/NUMBER`. */
export function parseNumbered(key: string): { series: string; number: number } | undefined {
  const slash = key.lastIndexOf('/')
  const digits = key.slice(slash + 1)
  if (slash < 0 || !/^\d{1,15}$/.test(digits)) return undefined
  return { series: key.slice(0, slash), number: Number(digits) }
}

/**
 * Records a decision as the head of its series, if it is the latest one. A series consists of keys that are decided in order, such as the
 * generations of a job. All keys before the head are decided too, so they may be deleted, and must not be voted on afterwards.
 */
export function updateHead(s: AgreementState, key: string): void {
  const numbered = parseNumbered(key)
  if (numbered === undefined || !s.inSeries.some(prefix => key.startsWith(prefix))) return
  if (numbered.number > (s.heads.get(numbered.series) ?? -1)) s.heads.set(numbered.series, numbered.number)
}

/** Returns the latest decision of a key's series, if the key is before the head and has no register on this node. */
export function supersedingDecision(s: AgreementState, key: string): { key: string; decision: Decision } | undefined {
  if (s.heads.size === 0 || s.registers.has(key)) return undefined
  const numbered = parseNumbered(key)
  if (numbered === undefined) return undefined
  const head = s.heads.get(numbered.series)
  if (head === undefined || numbered.number >= head) return undefined
  const latest = `${numbered.series}/${head}`
  const decision = s.registers.get(latest)?.decision
  return decision === undefined ? undefined : { key: latest, decision }
}

/** Returns the decided keys of a series that are more than `keep` before `key`. It returns none unless `key` is decided. */
export function expiredKeys(s: AgreementState, key: string, keep: number): string[] {
  const numbered = parseNumbered(key)
  if (numbered === undefined || s.heads.get(numbered.series) === undefined || s.registers.get(key)?.decision === undefined) return []
  return [...s.registers].flatMap(([other, { decision }]) => {
    const n = other.startsWith(`${numbered.series}/`) ? parseNumbered(other) : undefined
    return n?.series === numbered.series && n.number < numbered.number - keep && decision !== undefined ? [other] : []
  })
}
