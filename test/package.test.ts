// starts processes
// Checks what the package ships. `npm run test:install` installs it for real.
import { execFileSync } from 'node:child_process'
import { globSync, readFileSync } from 'node:fs'
import { dirname, join, posix } from 'node:path'
import t from 'tap'

const root = dirname(import.meta.dirname)
const read = (path: string) => readFileSync(join(root, path), 'utf8')
const withoutCodeBlocks = (markdown: string) => markdown.replace(/^ *```[\s\S]*?^ *```/gm, '')

/** Returns the anchors that GitHub and npm give to the headings of a page. */
function anchorsOf(page: string): string[] {
  const headings = withoutCodeBlocks(read(page)).matchAll(/^#+ (.*)$/gm)
  return Array.from(headings, ([, heading]) =>
    heading
      .toLowerCase()
      .replace(/[^\p{L}\p{N} _-]/gu, '')
      .replaceAll(' ', '-')
  )
}

t.test('every link in a shipped page leads to a shipped file and heading', async t => {
  const listing = execFileSync('npm', ['pack', '--dry-run', '--ignore-scripts', '--json', '--loglevel=error'], {
    cwd: root,
    encoding: 'utf8'
  })
  // npm 12 prints an object by package name, and older versions print an array.
  const files: string[] = Object.values(JSON.parse(listing))[0].files.map(file => file.path)
  t.ok(files.includes('docs/start/installation.md'), 'the package has its docs')
  const dead: string[] = []
  for (const page of files.filter(file => file.endsWith('.md'))) {
    const prose = withoutCodeBlocks(read(page)).replace(/`[^`\n]*`/g, '')
    for (const [, link] of prose.matchAll(/\]\((?!\w+:)([^)\s]+)\)/g)) {
      const [path, anchor] = link.split('#')
      const target = path === '' ? page : posix.join(posix.dirname(page), path).replace(/\/$/, '')
      if (!files.some(file => file === target || file.startsWith(`${target}/`))) dead.push(`${page}: ${link} is not in the package`)
      else if (anchor !== undefined && !anchorsOf(target).includes(anchor)) dead.push(`${page}: ${link} names no heading`)
    }
  }
  t.same(dead, [])
})

t.test('only the module that turns off telemetry loads ONNX Runtime', async t => {
  const sources = globSync('**/*.{ts,mts,mjs,js}', { cwd: root, exclude: ['node_modules', 'dist', 'build', '.tap', 'runs', '.git'] })
  // This matches import statements and calls of import() or require(), also in programs that tests keep in strings.
  const loads = /(?:\(\s*|from |import )['"`]onnxruntime-node['"`]/
  t.same(
    sources.filter(path => loads.test(read(path))),
    ['actors/training/load-onnx-runtime.ts']
  )
})
