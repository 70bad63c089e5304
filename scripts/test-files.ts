import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { root } from './steps.ts'

/** Returns whether a test file starts processes or threads, judging by its folder, its code, or a `// starts processes` comment. */
export function startsProcesses(file: string): boolean {
  if (/^test\/(processes|faults|interop|cuda|pretrained|deployment|hadoop)\//.test(file)) return true
  const uses = /node:child_process|node:worker_threads|\bprocessActor\b|(?<!\.)\bstart(Embedded|Node)\(|\/\/ starts processes/
  return uses.test(readFileSync(join(root, file), 'utf8'))
}

/** Long seeded simulations, whole studies, and tests that train the zoo's models. */
const LONG_RUNS = [
  /^test\/(simulation\/|cli\/simulate\/|experiments\/(simulat|library|compare\/(text|real-run)))|\/strategies\/shards|\/methods\/learning/,
  /^test\/models\/(zoo|stages)/
]

/** Peers in one process that move bulk data over real sockets, or wait for real timeouts. */
const NETWORKS = [
  /^test\/mesh\/(bulk\/|control\/|(mesh|clocks|connections|copies|admission\/changes|own-addresses|records\/records|admission\/gate)\.test)/,
  /\/(actors\/fenced|storage\/shared|collectives\/contract|native\/tcp-allreduce)\.test/
]

/** Returns whether a busy machine can make a file fail, because it runs processes or sockets against real timeouts. */
export function dependsOnTiming(file: string): boolean {
  return startsProcesses(file) || NETWORKS.some(pattern => pattern.test(file))
}

/**
 * Returns whether a file belongs to `npm run test:unit`, which should stay fast enough to run after every change. Any other file that takes
 * more than about three CPU seconds begins with the comment `// runs long`.
 */
export function isUnitTest(file: string): boolean {
  if (dependsOnTiming(file) || LONG_RUNS.some(pattern => pattern.test(file))) return false
  return !readFileSync(join(root, file), 'utf8').startsWith('// runs long\n')
}
