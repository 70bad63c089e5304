// runs long
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { publicApi } from './public-api.ts'

/** What has gone since the last release, with its parts. If the manual showed it, the changelog has the upgrade step. */
const REMOVED = [
  /^(type|export) gradmesh\S* \S+\.(revoke|mirror|mayBeCut)\b/,
  /^route GET \/backup body\.mayBeCut$/,
  /^(json log|type gradmesh (JobEvent|WorkerNotice\.events))\.variables$/,
  /^type gradmesh Submission\.nodesWithout\b/,
  /^route GET \/jobs\/\*\/files body\.read\b/
]

t.test('every export, command, flag, route and JSON key of the last release still exists, unless it is known to have gone', async t => {
  const current = new Set(await publicApi(join(import.meta.dirname, '../..')))
  // scripts/released-api.ts writes this list from the commit of a release.
  const released = readFileSync(join(import.meta.dirname, 'released-api.txt'), 'utf8')
  const missing = released.split('\n').filter(line => line !== '' && !current.has(line))
  t.strictSame(
    missing.filter(line => !REMOVED.some(pattern => pattern.test(line))),
    []
  )
  t.strictSame(
    REMOVED.filter(pattern => !missing.some(line => pattern.test(line))),
    [],
    'each pattern is needed'
  )
})
