import { execFileSync } from 'node:child_process'

/** Runs `ip` with these space-separated arguments, and returns its output. */
export function ip(args: string, input?: string): string {
  return execFileSync('ip', args.split(' '), { input, encoding: 'utf8', stdio: 'pipe' })
}

/** Sends a signal to every process in a network namespace. */
export function signalAll(namespace: string, signal: NodeJS.Signals): void {
  const signalled = new Set<string>()
  // A process may start a child between the listing and the signal.
  for (;;) {
    const listed = ip(`netns pids ${namespace}`).match(/\d+/g) ?? []
    const pids = listed.filter(pid => !signalled.has(pid))
    if (pids.length === 0) return
    for (const pid of pids) {
      signalled.add(pid)
      try {
        process.kill(Number(pid), signal)
      } catch (error) {
        if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
      }
    }
  }
}
