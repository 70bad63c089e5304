// `npm run test:unit [-- PREFIX …]`: runs the test files that start no processes, or those of them whose path has one of the prefixes.
import { globSync } from 'node:fs'
import { root } from './steps.ts'
import { runTap } from './tap.ts'
import { startsProcesses } from './test-files.ts'

const prefixes = process.argv.slice(2)
const files = globSync('test/**/*.test.ts', { cwd: root })
  .filter(file => prefixes.length === 0 || prefixes.some(prefix => file.startsWith(prefix)))
  .filter(file => !startsProcesses(file))
if (files.length === 0) {
  console.error(`no unit test has a path that starts with ${prefixes.join(' or ')}; give a folder such as test/mesh`)
  process.exit(2)
}
runTap(['--jobs', '4', ...files.sort()])
