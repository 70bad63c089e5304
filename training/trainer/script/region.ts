/** Compares the time zones and locales of nodes. A script that parses dates or sorts text gets other data if they differ. */
import { targetOf } from '../../../files/projects/index.ts'

/** The values of `TZ` and `LC_ALL` that stand for a machine's settings. */
export interface Region {
  TZ: string
  LC_ALL: string
}

const NOUNS: Region = { TZ: 'time zone', LC_ALL: 'locale' }

export function regionOf(env: NodeJS.ProcessEnv = process.env): Region {
  const zone = env['TZ'] ?? targetOf('/etc/localtime') ?? Intl.DateTimeFormat().resolvedOptions().timeZone
  const locale = env['LC_ALL'] || env['LC_CTYPE'] || env['LANG'] || 'C'
  return {
    TZ: zone.replace(/^:?(.*zoneinfo\/)?(Etc\/(?=UTC))?/, '') || 'UTC',
    // Python replaces the locale C with C.UTF-8.
    LC_ALL: locale.replace(/^(C|POSIX)$/, 'C.UTF-8').replace(/utf-?8$/i, 'UTF-8')
  }
}

/**
 * Returns the clause that says how a node differs from the main trainer's, and what helps. It is undefined if there is no difference.
 *
 * @param passed - the names in `--env`, whose values all nodes share
 */
export function describeOtherRegion(own: Region, main: Region, passed: readonly string[]): string | undefined {
  const names = (['TZ', 'LC_ALL'] as const).filter(name => own[name] !== main[name] && !passed.includes(name))
  if (names.length === 0) return undefined
  const differences = names.map(name => `the ${NOUNS[name]} ${own[name]} instead of ${main[name]}`).join(' and ')
  return `that node has ${differences}, so if the script depends on that, pass ${names.map(name => `--env ${name}=${main[name]}`).join(' ')}`
}
