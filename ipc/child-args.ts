/** Parent-only options whose value is the next argument, which must be dropped as well. */
const TAKES_VALUE = /^(-e|-p|-pe|--eval|--print|--input-type|--inspect-port)$/
const PARENT_ONLY = /^(-e|-p|-pe)$|^--(eval|print|input-type|inspect)\b/

/**
 * Returns the Node.js options for a child process that starts from a file. It omits those that apply only to this process, such
 * as an inline script or a debugger port.
 *
 * @returns undefined if the child can inherit all options, which is Node's default
 */
export function childArgs(options: readonly string[] = process.execArgv): string[] | undefined {
  const kept = options.filter((option, i) => !PARENT_ONLY.test(option) && !TAKES_VALUE.test(options[i - 1] ?? ''))
  return kept.length === options.length ? undefined : kept
}
