import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'

const FLAG = '--heap-growing-percent'
/** The heap may grow by this much after a full garbage collection before the next one starts. */
const GROWTH_PERCENT = 50

let limited = false

/**
 * Makes V8 collect garbage sooner, unless the process was started with its own setting. Passivated actors are garbage in the old
 * generation, which V8 otherwise lets grow to four times its live size on a machine with much memory.
 */
export function limitHeapGrowth(): void {
  if (limited) return
  limited = true
  if (process.execArgv.some(argument => argument.replaceAll('_', '-').startsWith(FLAG))) return
  setFlagsFromString(`${FLAG}=${GROWTH_PERCENT}`)
  // V8 chooses the next limit only at the end of a collection.
  setFlagsFromString('--expose-gc')
  runInNewContext('gc')()
}
