// `npm run test:interop [-- FILE …]`: runs the tests in test/interop, which need Python, MinIO or Spark.
import { globSync } from 'node:fs'
import { root } from './steps.ts'
import { runTap } from './tap.ts'

const named = process.argv.slice(2)
runTap([
  '--jobs',
  '2',
  '--exclude',
  '**/node_modules/**',
  ...(named.length > 0 ? named : globSync('test/interop/*.test.ts', { cwd: root }))
])
