// `npm run site` builds the manual as a static site with search, in build/site/html. A broken link or anchor fails the build.
import { spawnSync } from 'node:child_process'
import { cpSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { parse, stringify } from 'yaml'
import { findFiles, read } from '../test/docs/markdown.ts'
import { navigationOf, pagesIn } from './site/navigation.ts'
import { MERMAID_PATH, sitePathOf, writePages } from './site/pages.ts'
import { generateReferences } from './site/references.ts'
import { installTools } from './site/tools.ts'
import { fail, parseCommandLine, root } from './steps.ts'

const USAGE = `usage: npm run site -- [--serve]
  --serve  serve the site on localhost after building it`

const { values, positionals } = parseCommandLine(USAGE, { serve: { type: 'boolean', default: false } })
if (positionals.length > 0) fail(USAGE)

const folder = join(root, 'build', 'site')
const source = join(folder, 'source')
rmSync(source, { recursive: true, force: true })
const references = await generateReferences()
const textOf = (page: string) => references.get(page) ?? read(page)
const broken = writePages(source, references)
if (broken.length > 0) fail(`these links lead to no file:\n${broken.join('\n')}`, 1)

const nav = navigationOf('docs/README.md', textOf)
const listed = new Set(pagesIn(nav))
const unlisted = findFiles('docs/**/*.md').filter(page => !listed.has(sitePathOf(page)))
if (unlisted.length > 0) fail(`add these pages to a table in the README.md of their folder: ${unlisted.join(', ')}`, 1)

const tools = installTools(join(folder, 'tools'))
cpSync(tools.mermaid, join(source, MERMAID_PATH))
cpSync(join(root, 'scripts/site/site.css'), join(source, 'assets/site.css'))
writeFileSync(join(folder, 'mkdocs.yml'), stringify({ ...parse(read('scripts/site/settings.yml')), nav }))

zensical('build', '--clean', '--strict')
console.log(`the site is in ${join(folder, 'html')}`)
if (values.serve) zensical('serve')

function zensical(...args: string[]): void {
  const { status, error } = spawnSync(tools.zensical, args, { cwd: folder, stdio: 'inherit' })
  if (error !== undefined) throw error
  if (status !== 0) process.exit(status ?? 1)
}
