/** The length of one cycle of running and pausing. */
const CYCLE_MS = 100

/**
 * Slows a process down by `factor`, using SIGSTOP and SIGCONT to let it run for only `1 / factor` of each cycle.
 *
 * @returns a function that ends the throttling
 */
export function throttle(pid: number, factor: number): () => void {
  let ended = false
  let timer: NodeJS.Timeout
  const signal = (name: 'SIGSTOP' | 'SIGCONT') => {
    try {
      process.kill(pid, name)
      return true
    } catch {
      // The process has exited, so there is nothing left to throttle.
      return false
    }
  }
  const run = () => {
    if (ended || !signal('SIGCONT')) return
    timer = setTimeout(stop, CYCLE_MS / factor)
  }
  const stop = () => {
    if (ended || !signal('SIGSTOP')) return
    timer = setTimeout(run, CYCLE_MS - CYCLE_MS / factor)
  }
  run()
  return () => {
    ended = true
    clearTimeout(timer)
    signal('SIGCONT')
  }
}
