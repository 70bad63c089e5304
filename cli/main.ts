import { isatty } from 'node:tty'
import type { World } from './context.ts'
import { INTERRUPTED, run } from './program.ts'
import { isRelaunched } from './relaunch.mjs'
import { mindStdout } from './stdout-errors.ts'

/** Signals that ask a process to end. */
const SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const

/** A wrapper (npm, an older Node) hands on the signal that the terminal gave the whole group: the same wish again, within this time, ms. */
const ECHO = 300

/** After its work is done, a process that something still keeps alive ends by force, ms. */
const LINGER = 2000

/** The `mesh` command in this process. @param args - without the program's name */
export async function main(args: string[]): Promise<void> {
  mindStdout(process)
  // Nobody is left to be warned.
  process.stderr.on('error', () => {})
  const code = await run(args, world())
  process.exitCode = code
  // What is still open after an interruption was left so on purpose.
  if (code === INTERRUPTED) process.exit()
  setTimeout(() => process.exit(), LINGER).unref()
}

function world(): World {
  return {
    stdout: process.stdout,
    stderr: process.stderr,
    env: process.env,
    cwd: process.cwd(),
    now: () => performance.now(),
    date: () => new Date(),
    onInterrupt,
    // Commands that only talk to a node start without loading the network and the engine.
    startNode: async options => (await import('../actors/training/index.ts')).startNode(options),
    startEmbedded: async options => (await import('../actors/training/index.ts')).startEmbedded(options)
  }
}

function onInterrupt(handler: (signal: NodeJS.Signals) => void): () => void {
  let last = Number.NEGATIVE_INFINITY
  const wrapped = isRelaunched() || /\bmesh\b/.test(process.env['npm_lifecycle_script'] ?? '')
  const echo = wrapped ? ECHO : 0
  // Without one, as under nohup, whose will to go on Node forgets when it starts, the end of some terminal is none of this process's.
  const terminal = [0, 1, 2].some(fd => isatty(fd))
  /** @param number - of a signal that came from outside */
  const listener = (signal: NodeJS.Signals, number?: number) => {
    if (signal === 'SIGHUP' && number !== undefined && !terminal) return
    const now = performance.now()
    // The end of a terminal is told by the kernel, by its shell and by what was written to it: one wish.
    if (now - last < echo || (signal === 'SIGHUP' && last !== Number.NEGATIVE_INFINITY)) return
    last = now
    handler(signal)
  }
  for (const signal of SIGNALS) process.on(signal, listener)
  return () => {
    for (const signal of SIGNALS) process.removeListener(signal, listener)
  }
}
