// `npm test [-- ARGS]`: style, types, then the tests; ARGS (test files, tap's options) go to tap.
import { biome, step, tsc } from './steps.ts'
import { runTap } from './tap.ts'

step(biome, ['check', '--error-on-warnings', '.'])
step(tsc, ['--noEmit', '-p', 'tsconfig.json'])
runTap(['--jobs', '4', ...process.argv.slice(2)])
