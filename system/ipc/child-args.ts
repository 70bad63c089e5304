/** Parent-only options whose value is the next argument, which must be dropped as well. */
const TAKES_VALUE = /^(-e|-p|-pe|--eval|--print|--input-type|--inspect-port)$/
const PARENT_ONLY = /^(-e|-p|-pe)$|^--(eval|print|input-type|inspect)\b/

/** V8's young generation starts at 1 MB and grows with each collection, which costs a seventh of the CPU time of a start. */
const HEAP_OPTION = '--min-semi-space-size=16'

/**
 * Returns the Node.js options for a child process that starts from a file. It omits those that apply only to this process, such
 * as an inline script or a debugger port.
 */
export function childArgs(options: readonly string[] = process.execArgv): string[] {
  const kept = options.filter((option, i) => !PARENT_ONLY.test(option) && !TAKES_VALUE.test(options[i - 1] ?? ''))
  const isHeapSet = [...kept, process.env['NODE_OPTIONS'] ?? ''].some(option => /semi[-_]space[-_]size/.test(option))
  return isHeapSet ? kept : [HEAP_OPTION, ...kept]
}
