// Reads the links, headings and code blocks of the Markdown pages.
//
// HTML comments on the lines above a code block say how the tests treat it:
//
//   <!-- file: NAME -->           The block is a file, or a diff of it. So is one with `title="NAME"` or a first line such as `# net.py`.
//   <!-- given: CODE -->          This TypeScript declares what a fragment uses.
//   <!-- not checked: REASON -->  code.test.ts leaves the block out.
//   <!-- not tested: REASON -->   test/interop/support/pages.ts does not run the block.
import { globSync, readFileSync } from 'node:fs'
import { join, posix } from 'node:path'
import { root } from '../../scripts/steps.ts'

export interface Block {
  page: string
  /** The number of the line that opens the block. */
  line: number
  language: string
  code: string
  file: string | undefined
  given: string
  checked: boolean
  tested: boolean
}

export interface Link {
  text: string
  written: string
  /** The path from the root of the repository. */
  target: string
  anchor: string | undefined
}

const BLOCK = /^((?: *<!-- .* -->\n+)*)( *)```(\w*)(?: title="(.+)")?\n([\s\S]*?)^ *```/gm
/** Code is matched too, so that nothing in it is taken for a link. */
const CODE_OR_LINK = /^ *```[\s\S]*?^ *```|`[^`\n]*`|\[((?:`[^`\n]*`|[^[\]`])*)\]\((?!\w+:)([^)\s]+)\)/gm
const NOT_SOURCES = ['**/node_modules', 'dist', 'build', 'runs', 'bench/studies/*/runs']

export const read = (path: string): string => readFileSync(join(root, path), 'utf8')

/** Returns the files of the repository that match a pattern, as paths from its root. */
export const findFiles = (pattern: string): string[] => globSync(pattern, { cwd: root, exclude: NOT_SOURCES }).sort()

export function blocksOf(page: string): Block[] {
  const text = read(page)
  return Array.from(text.matchAll(BLOCK), ({ 1: comments, 2: indent, 3: language, 4: title, 5: indented, index }) => {
    const comment = (name: string) => comments.match(new RegExp(`<!-- ${name}: (.*) -->`))?.[1]
    const code = indented.replace(new RegExp(`^${indent}`, 'gm'), '')
    return {
      page,
      line: text.slice(0, index + comments.length).split('\n').length,
      language,
      code,
      file: title ?? comment('file') ?? code.match(/^(?:\/\/|#) ([\w-]+\.\w+)\n/)?.[1],
      given: comment('given') ?? '',
      checked: comment('not checked') === undefined,
      tested: comment('not tested') === undefined
    }
  })
}

/** Returns the commands of a shell block, each on one line and without its comment. */
export function commandsOf(block: Block): string[] {
  const lines = block.code.replace(/\s*\\\n\s*/g, ' ').split('\n')
  return lines.map(line => line.replace(/(^|\s+)# .*/, '')).filter(Boolean)
}

/** Applies a diff block, which has one hunk and no header, to the text of a file. */
export function patched(text: string, { code, page, line }: Block): string {
  const without = (mark: RegExp) => code.replace(mark, '').replace(/^./gm, '')
  const [before, after] = [without(/^\+.*\n/gm), without(/^-.*\n/gm)]
  if (text.split(before).length !== 2) throw new Error(`the diff at ${page}:${line} does not match exactly one place of its file`)
  return text.replace(before, () => after)
}

/** Returns the relative links and images of a page. */
export const linksOf = (page: string): Link[] => linksIn(page, read(page))

/** Returns the relative links and images in a part of a page. */
export function linksIn(page: string, markdown: string): Link[] {
  const links: Link[] = []
  replaceLinks(page, markdown, link => {
    links.push(link)
    return link.written
  })
  return links
}

/** Replaces the destination of each relative link and image in a part of a page. */
export function replaceLinks(page: string, markdown: string, destinationOf: (link: Link) => string): string {
  return markdown.replace(CODE_OR_LINK, (code, text?: string, written?: string) => {
    if (text === undefined || written === undefined) return code
    const [path, anchor] = written.split('#')
    const target = path === '' ? page : posix.join(posix.dirname(page), path).replace(/\/$/, '')
    return `[${text}](${destinationOf({ text, written, anchor, target })})`
  })
}

/** Returns the anchors that GitHub and npm give to the headings of a page. A repeated heading gets a number. */
export function anchorsIn(markdown: string): Set<string> {
  const anchors = new Set<string>()
  for (const [, heading] of markdown.replace(BLOCK, '').matchAll(/^#+ (.*)$/gm)) {
    const base = heading
      .toLowerCase()
      .replace(/[^\p{L}\p{N} _-]/gu, '')
      .replaceAll(' ', '-')
    let anchor = base
    for (let repeats = 1; anchors.has(anchor); repeats++) anchor = `${base}-${repeats}`
    anchors.add(anchor)
  }
  return anchors
}
