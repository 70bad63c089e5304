// `npm run test:faults [-- FILE …]`: runs the slow tests in test/faults. They mostly wait for timeouts, so several run at once.
import { globSync } from 'node:fs'
import { root } from './steps.ts'
import { runTap } from './tap.ts'

const named = process.argv.slice(2)
runTap(['--jobs', '3', '--exclude', '**/node_modules/**', ...(named.length > 0 ? named : globSync('test/faults/*.test.ts', { cwd: root }))])
