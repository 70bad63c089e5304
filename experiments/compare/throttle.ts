import { readdirSync, readFileSync } from 'node:fs'

/** The length of one cycle of running and pausing. */
const CYCLE_MS = 100

/**
 * Slows a process and its present descendants down by `factor`, using SIGSTOP and SIGCONT to let it run for only `1 / factor` of each cycle.
 *
 * @returns a function that ends the throttling
 */
export function throttle(pid: number, factor: number): () => void {
  let ended = false
  let timer: NodeJS.Timeout
  const processes = withDescendants(pid)
  const signal = (name: 'SIGSTOP' | 'SIGCONT') => processes.filter(own => send(own, name)).length > 0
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

function send(pid: number, signal: NodeJS.Signals): boolean {
  try {
    return process.kill(pid, signal)
  } catch {
    // The process has exited, so there is nothing left to throttle.
    return false
  }
}

function withDescendants(pid: number): number[] {
  try {
    const lists = readdirSync(`/proc/${pid}/task`).map(thread => readFileSync(`/proc/${pid}/task/${thread}/children`, 'utf8'))
    return [pid, ...(lists.join(' ').match(/\d+/g) ?? []).flatMap(child => withDescendants(Number(child)))]
  } catch {
    // Only Linux has this list, and only there does a trainer start Python.
    return [pid]
  }
}
