import { existsSync } from 'node:fs'
import { join, posix } from 'node:path'
import t from 'tap'
import { CLI_PAGE, cliReference } from '../../scripts/cli-reference.ts'
import { root } from '../../scripts/steps.ts'
import { anchorsIn, findFiles, linksIn, linksOf, read } from './markdown.ts'

const pages = findFiles('**/*.md')
const sources = findFiles('**/{*.{ts,tsx,mjs,cjs,py,sh,yaml,toml,service,sbatch,cc,h},Containerfile}')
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
  const dead = sources.flatMap(source =>
    Array.from(read(source).matchAll(/(?<![\w/])((?:docs|bench)\/[\w/-]+\.md)(?:#([\w-]+))?/g))
      .filter(([, page, anchor]) => !leadsSomewhere(page, anchor))
      .map(([citation]) => `${source}: ${citation}`)
  )
  t.same(dead, [])
})

/** A name in capitals is a placeholder. */
const SOURCE_PATH = /(?<![\w./*}@$-])(?:[a-z\d_-]+\/)+[a-z\d_.-]+\.(?:tsx?|[cm]js|py|cc|h)\b/g
const COMMENT = /^ *\/\*\*[\s\S]*?\*\/|^ *"""[\s\S]*?"""|(?:^|\s)(?:\/\/|#) .*/gm
/** A path may start in any folder, as `queue/plan-core.ts` does. */
const endings = new Set(sources.flatMap(path => path.split('/').map((_, i, parts) => parts.slice(i).join('/'))))
const topFolders = new Set(sources.map(path => path.split('/')[0]))
const folders = new Set(sources.flatMap(path => path.split('/').slice(0, -1)))

/** Examples name users' Python files in folders such as `src`, so only a TypeScript path is checked if it starts below the root. */
function deadPathsIn(text: string): string[] {
  const isOurs = (path: string) => (path.endsWith('.ts') ? folders : topFolders).has(path.split('/')[0])
  return (text.match(SOURCE_PATH) ?? []).filter(path => isOurs(path) && !endings.has(path))
}

t.test('every source file that a page or a comment names exists', async t => {
  t.same(deadPathsIn('`cli/program.ts`, docs/links.test.ts, my-project/train.py and cli/gone.ts.'), ['cli/gone.ts'])
  const proseOf = (file: string) => (file.endsWith('.md') ? read(file) : (read(file).match(COMMENT) ?? []).join('\n'))
  const files = [...pages.filter(page => page !== 'CHANGELOG.md'), ...sources]
  const dead = files.flatMap(file => deadPathsIn(proseOf(file)).map(path => `${file}: ${path}`))
  t.same(dead, [])
})

t.test('the index of each folder of the manual lists its pages', async t => {
  const unlisted = findFiles('docs/*/*.md').filter(page => {
    const index = posix.join(posix.dirname(page), 'README.md')
    return page !== index && !(pages.includes(index) && linksOf(index).some(link => link.target === page))
  })
  t.same(unlisted, [])
})
