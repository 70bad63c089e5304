import { readFileSync } from 'node:fs'
import t from 'tap'
import { cliReference, REFERENCE_PATH, REGENERATE } from '../../scripts/cli-reference.ts'

t.test('docs/reference/cli.md matches the command tree', async t => {
  t.equal(
    readFileSync(REFERENCE_PATH, 'utf8'),
    cliReference(),
    `docs/reference/cli.md must be up to date; to regenerate it, run: ${REGENERATE}`
  )
})
