import { readdirSync, readFileSync } from 'node:fs'

/**
 * Follows the peak resident memory of this process and all its descendants, including mapped files and shared memory. The kernel keeps each
 * peak, so only a rise in the last moments of a process can be missed.
 */
export function watchPeaks(intervalMs = 250): { stop(): { name: string; bytes: number }[] } {
  const peaks = new Map<string, { name: string; bytes: number }>()
  const visit = (pid: string): void => {
    try {
      const [, name, kibibytes] = /^Name:\s*(.*)[\s\S]*^VmHWM:\s*(\d+)/m.exec(readFileSync(`/proc/${pid}/status`, 'utf8')) ?? []
      if (name !== undefined) peaks.set(pid, { name, bytes: 1024 * Number(kibibytes) })
      for (const thread of readdirSync(`/proc/${pid}/task`)) {
        for (const child of readFileSync(`/proc/${pid}/task/${thread}/children`, 'utf8').match(/\d+/g) ?? []) visit(child)
      }
    } catch {
      // The process or the thread has just ended.
    }
  }
  const timer = setInterval(visit, intervalMs, String(process.pid)).unref()
  return {
    stop() {
      clearInterval(timer)
      visit(String(process.pid))
      return [...peaks.values()].sort((a, b) => b.bytes - a.bytes)
    }
  }
}
