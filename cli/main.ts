import { isatty } from 'node:tty'
import type { World } from './context.ts'
import { detachedWorld } from './detach.ts'
import { INTERRUPTED } from './interrupt.ts'
import { run } from './program.ts'
import { isRelaunched } from './relaunch.mjs'
import { handleStdoutErrors } from './stdout-errors.ts'
import { surviveStrayErrors } from './stray-errors.ts'

/** Signals that ask a process to end. */
const SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const

/**
 * A terminal signals the whole process group, and a wrapper (npm or the relauncher) then forwards the same signal. A second signal
 * within this time counts as such a duplicate.
 */
const DUPLICATE_SIGNAL_MS = 300

/** If open handles keep the process alive after the command has finished, it exits anyway after this time. */
const EXIT_TIMEOUT_MS = 2000

/** Runs the `mesh` command in this process. @param args - the arguments, without the program's name */
export async function main(args: string[]): Promise<void> {
  handleStdoutErrors(process)
  // An error on stderr cannot be reported anywhere.
  process.stderr.on('error', () => {})
  const code = await run(args, { ...world(), ...detachedWorld() })
  process.exitCode = code
  // After an interrupt, the command deliberately does not wait for whatever is still open.
  if (code === INTERRUPTED) process.exit()
  setTimeout(() => process.exit(), EXIT_TIMEOUT_MS).unref()
}

function world(): World {
  return {
    stdin: () => process.stdin,
    stdout: process.stdout,
    stderr: process.stderr,
    env: process.env,
    cwd: process.cwd(),
    now: () => performance.now(),
    date: () => new Date(),
    onInterrupt,
    commandLine: [process.execPath, ...process.execArgv, ...process.argv.slice(1)],
    // Commands that only talk to a node start without loading the network and the engine.
    async startNode(options) {
      const { startLibraryNode } = await import('../library/commands.ts')
      const { simulationKind } = await import('../experiments/compare/mesh/simulation-kind.ts')
      const { delegateMemoryController } = await import('../native/index.ts')
      if (options.python !== undefined) delegateMemoryController()
      if (options.logger !== undefined) surviveStrayErrors(process, options.logger)
      return await startLibraryNode({ ...options, kinds: [simulationKind(options)] })
    },
    startEmbedded: async options => (await import('../node/index.ts')).startEmbedded(options)
  }
}

function onInterrupt(handler: (signal: NodeJS.Signals) => void): () => void {
  let last = Number.NEGATIVE_INFINITY
  const wrapped = isRelaunched() || /\bmesh\b/.test(process.env['npm_lifecycle_script'] ?? '')
  const duplicateMs = wrapped ? DUPLICATE_SIGNAL_MS : 0
  // Node resets the SIGHUP disposition that nohup sets, so a process without a terminal has to ignore that signal itself.
  const terminal = [0, 1, 2].some(fd => isatty(fd))
  /** @param number - set only for a real signal, and not for one that this process emitted itself */
  const listener = (signal: NodeJS.Signals, number?: number) => {
    if (signal === 'SIGHUP' && number !== undefined && !terminal) return
    const now = performance.now()
    // A closed terminal is reported by the kernel, by the shell and by failed writes. Together they count as one interrupt.
    if (now - last < duplicateMs || (signal === 'SIGHUP' && last !== Number.NEGATIVE_INFINITY)) return
    last = now
    handler(signal)
  }
  for (const signal of SIGNALS) process.on(signal, listener)
  return () => {
    for (const signal of SIGNALS) process.removeListener(signal, listener)
  }
}
