import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { root } from './steps.ts'

/** Returns whether a test file starts processes or threads, judging by its folder, its code, or a `// starts processes` comment. */
export function startsProcesses(file: string): boolean {
  if (/^test\/(processes|faults|interop)\//.test(file)) return true
  const uses = /node:child_process|node:worker_threads|\bprocessActor\b|(?<!\.)\bstart(Embedded|Node)\(|\/\/ starts processes/
  return uses.test(readFileSync(join(root, file), 'utf8'))
}

/** Long seeded simulations, and meshes in one process that wait for real timeouts. */
const SLOW = ['test/simulation/', 'test/experiments/simulat', '/strategies/shards', 'test/mesh/mesh.test.ts', '/runtime/fenced.test.ts']

/** Returns whether a file belongs to `npm run test:unit`, which should stay fast enough to run after every change. */
export function isUnitTest(file: string): boolean {
  return !startsProcesses(file) && !SLOW.some(part => file.includes(part))
}
