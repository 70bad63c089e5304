// Derives the site's navigation from the index pages, so that the manual has one list of its pages.
import { posix } from 'node:path'
import { linksIn, read } from '../../test/docs/markdown.ts'
import { sitePathOf } from './pages.ts'

/** A page, a page with a title, or a group with a title, as the setting `nav` takes them. */
export type Entry = string | { [title: string]: string | Entry[] }

/**
 * Returns an index page and the pages of its folder that its tables and lists link to, in that order and with the links' texts as titles.
 * A link to another index page adds that page's entries, and a heading of the second level starts a group.
 */
export function navigationOf(index: string, textOf = read): Entry[] {
  const folder = posix.dirname(sitePathOf(index))
  const listed = new Set([index])
  const entries: Entry[] = [sitePathOf(index)]
  for (const section of textOf(index).split(/^(?=## )/m)) {
    const rows = section.match(/^(\||- ).*/gm) ?? []
    const pages: Entry[] = []
    for (const { text, target } of linksIn(index, rows.join('\n'))) {
      const path = sitePathOf(target)
      const isInFolder = !posix.relative(folder, path).startsWith('..')
      if (listed.has(target) || !isInFolder || !path.endsWith('.md')) continue
      listed.add(target)
      pages.push({ [text.replaceAll('`', '')]: posix.basename(target) === 'README.md' ? navigationOf(target, textOf) : path })
    }
    const heading = section.match(/^## (.*)/)?.[1]
    if (heading === undefined) entries.push(...pages)
    else if (pages.length > 0) entries.push({ [heading]: pages })
  }
  return entries
}

/** Returns the paths of all pages in a navigation. */
export function pagesIn(entries: Entry[]): string[] {
  return entries.flatMap(entry => (typeof entry === 'string' ? entry : pagesIn(Object.values(entry).flat())))
}
