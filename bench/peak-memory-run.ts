// Samples the memory of all of a command's processes: their private memory, each shared arena once, and the mapped program files once.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { readdirSync, readFileSync, readlinkSync, statSync } from 'node:fs'

const SAMPLE_INTERVAL_MS = 20
/** The timeline gets a line when the memory has changed by this much. */
const TIMELINE_STEP_BYTES = 150e6

interface Usage {
  total: number
  /** The private memory of each process. */
  processes: number[]
  shared: number
}

/** Returns the processes that a process's main thread has started. One that has ended has none. */
export function childrenOf(pid: number): number[] {
  try {
    return (readFileSync(`/proc/${pid}/task/${pid}/children`, 'utf8').match(/\d+/g) ?? []).map(Number)
  } catch {
    return []
  }
}

/** Returns the memory of some processes and their descendants, in bytes. */
export function usageOf(...roots: number[]): Usage {
  const processes: number[] = []
  const arenas = new Map<number, number>()
  let files = 0
  const pids = [...roots]
  for (const pid of pids) {
    try {
      const status = readFileSync(`/proc/${pid}/status`, 'utf8')
      const bytes = (key: string) => 1024 * Number(new RegExp(`^${key}:\\s+(\\d+)`, 'm').exec(status)?.[1] ?? 0)
      processes.push(bytes('RssAnon'))
      files = Math.max(files, bytes('RssFile'))
      pids.push(...childrenOf(pid))
      for (const descriptor of readdirSync(`/proc/${pid}/fd`).map(name => `/proc/${pid}/fd/${name}`)) {
        if (!readlinkSync(descriptor).startsWith('/memfd:')) continue
        const { ino, blocks } = statSync(descriptor)
        arenas.set(ino, blocks * 512)
      }
    } catch {
      // The process has ended or closed a file meanwhile. The next sample sees its new state.
    }
  }
  const sum = (numbers: Iterable<number>) => [...numbers].reduce((a, b) => a + b, 0)
  const shared = sum(arenas.values())
  return { total: sum(processes) + shared + files, processes, shared }
}

export const gigabytes = (bytes: number): string => (bytes / 1e9).toFixed(2)

interface PeakOptions {
  env?: Record<string, string>
  timeline?: boolean
}

/** Runs a command with one compute thread, and returns the highest total of its memory. */
export async function peakOf(command: string, args: string[], options: PeakOptions = {}): Promise<number> {
  const { env = {}, timeline = false } = options
  const child = spawn(command, args, { env: { ...process.env, OMP_NUM_THREADS: '1', ...env }, stdio: ['ignore', 'pipe', 'pipe'] })
  const start = performance.now()
  const log = (line: string) => timeline && console.log(`${((performance.now() - start) / 1000).toFixed(1).padStart(6)} s  ${line}`)
  let [output, peak, shown] = ['', 0, 0]
  for (const stream of [child.stdout, child.stderr]) {
    stream.on('data', text => {
      output += text
      log(String(text).trim())
    })
  }
  const timer = setInterval(() => {
    const { total, processes, shared } = usageOf(child.pid!)
    peak = Math.max(peak, total)
    if (Math.abs(total - shown) < TIMELINE_STEP_BYTES) return
    shown = total
    log(`${gigabytes(total)} GB: ${gigabytes(shared)} shared, ${processes.map(gigabytes).join(' + ')} private`)
  }, SAMPLE_INTERVAL_MS)
  const [code, signal] = await once(child, 'close').finally(() => clearInterval(timer))
  if (code !== 0) throw new Error(`${command} ended with ${code ?? signal}: ${output.slice(-1000)}`)
  return peak
}
