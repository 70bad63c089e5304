import { existsSync } from 'node:fs'
import { join, posix } from 'node:path'
import t from 'tap'
import { CLI_PAGE, cliReference } from '../../scripts/cli-reference.ts'
import { root } from '../../scripts/steps.ts'
import { anchorsIn, findFiles, linksIn, linksOf, read } from './markdown.ts'

const pages = findFiles('**/*.md')
const anchors = new Map(pages.map(page => [page, anchorsIn(read(page))]))
// A link to a command leads to its section on the site, and to the top of the short page in the repository.
const commands = cliReference()
anchors.set(CLI_PAGE, anchorsIn(commands))

function leadsSomewhere(target: string, anchor: string | undefined): boolean {
  return anchor === undefined ? existsSync(join(root, target)) : anchors.get(target)?.has(anchor) === true
}

t.test('every relative link leads to a file and a heading', async t => {
  t.ok(pages.includes('docs/start/tutorial.md'), 'the pages were found')
  const dead = pages.flatMap(page =>
    linksOf(page)
      .concat(page === CLI_PAGE ? linksIn(page, commands) : [])
      .filter(link => !leadsSomewhere(link.target, link.anchor))
      .map(link => `${page}: ${link.written}`)
  )
  t.same(dead, [])
})

t.test('every page that the source code cites exists', async t => {
  const dead = findFiles('**/*.{ts,tsx,mjs,py,yaml,service,sbatch,cc,h}').flatMap(source =>
    Array.from(read(source).matchAll(/(?<![\w/])(docs\/[\w/-]+\.md)(?:#([\w-]+))?/g))
      .filter(([, page, anchor]) => !leadsSomewhere(page, anchor))
      .map(([citation]) => `${source}: ${citation}`)
  )
  t.same(dead, [])
})

t.test('the index of each folder of the manual lists its pages', async t => {
  const unlisted = findFiles('docs/*/*.md').filter(page => {
    const index = posix.join(posix.dirname(page), 'README.md')
    return page !== index && !(pages.includes(index) && linksOf(index).some(link => link.target === page))
  })
  t.same(unlisted, [])
})
