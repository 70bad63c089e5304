import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { root } from './steps.ts'

/** Returns whether a test file starts processes or threads, judging by its folder, its code, or a `// starts processes` comment. */
export function startsProcesses(file: string): boolean {
  if (/^test\/(processes|faults|interop)\//.test(file)) return true
  const uses = /node:child_process|node:worker_threads|\bprocessActor\b|(?<!\.)\bstart(Embedded|Node)\(|\/\/ starts processes/
  return uses.test(readFileSync(join(root, file), 'utf8'))
}
