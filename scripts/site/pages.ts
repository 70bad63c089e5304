// Turns the manual into the generator's input. A link may leave docs/, so the files that it reaches become pages of the site too.
import { copyFileSync, existsSync, mkdirSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join, posix } from 'node:path'
import { findFiles, type Link, linksIn, read, replaceLinks } from '../../test/docs/markdown.ts'
import { root } from '../steps.ts'
import { toPythonMarkdown } from './dialect.ts'

/** In the repository, a link to this folder shows the docstrings. On the site, it shows the page that is generated from them. */
const PYTHON_PACKAGE = 'python/gradmesh'
const PYTHON_API_TEMPLATE = 'scripts/site/python-api.md'

/** Browsers would download these files, so each gets a page. */
const LANGUAGES: Record<string, string> = { '.py': 'python', '.ts': 'ts', '.yaml': 'yaml' }

/** A source file may contain a fence of three backticks. */
const FENCE = '````'

export const MERMAID_PATH = 'assets/mermaid.min.js'

/** Returns the place in the generator's input of a path from the root of the repository. */
export function sitePathOf(path: string): string {
  if (path === PYTHON_PACKAGE) return 'reference/python-api.md'
  const place = path.startsWith('docs/') ? posix.relative('docs', path) : posix.join('repository', path)
  return posix.extname(path) in LANGUAGES ? `${place}.md` : place
}

/**
 * Writes the manual and everything that it links to into a folder. A generated page takes the place of the file with its path.
 * Returns the links that lead to no file.
 */
export function writePages(folder: string, generated: Map<string, string>): string[] {
  const textOf = (file: string) => generated.get(file) ?? read(file === PYTHON_PACKAGE ? PYTHON_API_TEMPLATE : file)
  const files = new Set(findFiles('docs/**/*.md'))
  const broken: string[] = []
  // The loop also visits the files that it adds.
  for (const file of files) {
    const destination = join(folder, sitePathOf(file))
    mkdirSync(dirname(destination), { recursive: true })
    if (destination.endsWith('.md')) writeFileSync(destination, pageOf(file, textOf(file)))
    else copyFileSync(join(root, file), destination)
    for (const link of file.endsWith('.md') ? linksIn(file, textOf(file)) : []) {
      if (generated.has(link.target) || canBeShown(link.target)) files.add(link.target)
      else broken.push(`${file}: ${link.written}`)
    }
  }
  return broken
}

function canBeShown(path: string): boolean {
  return path === PYTHON_PACKAGE || (existsSync(join(root, path)) && statSync(join(root, path)).isFile())
}

function pageOf(file: string, source: string): string {
  if (file === PYTHON_PACKAGE) return source
  const language = LANGUAGES[posix.extname(file)]
  const text = language === undefined ? markdownOf(file, source) : `# ${file}\n\n${FENCE}${language}\n${source}${FENCE}\n`
  // Source code and the changelog would crowd out the manual's own pages.
  const isSearched = /^(docs|bench)\//.test(file) && language === undefined
  return isSearched ? text : `---\nsearch: { exclude: true }\n---\n${text}`
}

function markdownOf(file: string, source: string): string {
  const pathTo = (sitePath: string) => posix.relative(posix.dirname(sitePathOf(file)), sitePath)
  const relink = ({ target, anchor }: Link) => pathTo(sitePathOf(target)) + (anchor === undefined ? '' : `#${anchor}`)
  const text = toPythonMarkdown(replaceLinks(file, source, relink))
  // Mermaid has several megabytes, so only the pages with a diagram load it.
  return text.includes('```mermaid') ? `${text}\n<script src="${pathTo(MERMAID_PATH)}"></script>\n` : text
}
