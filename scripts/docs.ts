// `npm run docs` regenerates docs/reference/operators.md from the gradient rules.
// `npm run docs -- --check` changes nothing. It fails if that page is out of date, or if the site's references cannot be generated.
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { operatorReference } from './operator-reference.ts'
import { generateReferences } from './site/references.ts'
import { fail, root } from './steps.ts'

const PAGE = 'docs/reference/operators.md'

const { values } = parseArgs({ options: { check: { type: 'boolean', default: false } } })
if (values.check) {
  if (readFileSync(join(root, PAGE), 'utf8') !== operatorReference()) fail(`${PAGE} is out of date; to update it, run: npm run docs`, 1)
  const references = await generateReferences()
  console.log(`${PAGE} is up to date, and the site's ${references.size} reference pages can be generated`)
} else {
  writeFileSync(join(root, PAGE), operatorReference())
  console.log(`wrote ${PAGE}`)
}
