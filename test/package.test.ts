// starts processes
// Checks what the package ships. `npm run test:install` installs it for real.
import { execFileSync } from 'node:child_process'
import { globSync } from 'node:fs'
import t from 'tap'
import { root } from '../scripts/steps.ts'
import { linksOf, read } from './docs/markdown.ts'

t.test('every link in a shipped page leads to a shipped file', async t => {
  const listing = execFileSync('npm', ['pack', '--dry-run', '--ignore-scripts', '--json', '--loglevel=error'], {
    cwd: root,
    encoding: 'utf8'
  })
  // npm 12 prints an object by package name, and older versions print an array.
  const files: string[] = Object.values(JSON.parse(listing))[0].files.map(file => file.path)
  t.ok(files.includes('docs/start/installation.md'), 'the package has its docs')
  const dead: string[] = []
  for (const page of files.filter(file => file.endsWith('.md'))) {
    for (const { written, target } of linksOf(page)) {
      if (!files.some(file => file === target || file.startsWith(`${target}/`))) dead.push(`${page}: ${written} is not in the package`)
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
    ['training/platform/load-onnx-runtime.ts']
  )
})
