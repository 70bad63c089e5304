// Writes test/upgrade/released-api.txt, the list of what the last release offers to programs. Run it after each release.
// Usage: node scripts/run.mjs scripts/released-api.ts COMMIT
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { publicApi } from '../test/upgrade/public-api.ts'
import { checkOut } from '../test/upgrade/releases.ts'
import { fail, root } from './steps.ts'

const [commit] = process.argv.slice(2)
if (commit === undefined) fail('error: give the commit of a release')
const scratch = mkdtempSync(join(tmpdir(), 'gradmesh-release-'))
try {
  const folder = join(scratch, 'release')
  checkOut(commit, folder)
  const path = join(root, 'test/upgrade/released-api.txt')
  writeFileSync(path, `${(await publicApi(folder)).join('\n')}\n`)
  console.log(`wrote ${path}`)
} finally {
  rmSync(scratch, { recursive: true, force: true })
}
