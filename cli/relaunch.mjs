// Runs a program under a newer Node in place of this process. This file is plain JavaScript so that old Node versions can load it.
import { spawn } from 'node:child_process'
import { existsSync } from 'node:fs'
import { constants } from 'node:os'
import { dirname, join } from 'node:path'
import { isatty } from 'node:tty'

/** This variable holds the relauncher's process id, so that a grandchild that inherits it can tell that it was not relaunched. */
const MARK = 'GRADMESH_RELAUNCHER'

/** The oldest supported Node version. */
export const OLDEST = [26, 7]

/** @param {string} version - in the format of `process.versions.node` */
export function isNewEnough(version) {
  const [major, minor] = version.split('.').map(Number)
  return major > OLDEST[0] || (major === OLDEST[0] && minor >= OLDEST[1])
}

/** Returns the binary of the npm package `node` in the nearest `node_modules` at or above `folder`, if there is one. */
export function projectNode(folder) {
  for (let at = folder; ; at = dirname(at)) {
    const path = join(at, 'node_modules', '.bin', 'node')
    if (existsSync(path)) return path
    if (dirname(at) === at) return undefined
  }
}

/**
 * Runs `node ...args` in place of this process. The child shares the terminal and receives forwarded signals, and this process ends with
 * the child's exit code or signal. The IPC channel lets the child notice if this process is killed.
 *
 * @param {string} node
 * @param {string[]} args
 * @param {Record<string, string>} [env] - extra environment variables
 */
export function relaunch(node, args, env = {}) {
  const child = spawn(node, args, {
    stdio: ['inherit', 'inherit', 'inherit', 'ipc'],
    env: { ...process.env, ...env, [MARK]: String(process.pid) }
  })
  // A terminal signals the child too. Unlike the commands, the script of `mesh python` would take that for a second Ctrl-C.
  const isScript = process.argv[2] === 'python' && isatty(0)
  const forward = signal => (isScript && ['SIGINT', 'SIGQUIT'].includes(signal)) || child.kill(signal)
  const signals = ['SIGINT', 'SIGTERM', 'SIGHUP', 'SIGQUIT', 'SIGUSR2']
  for (const signal of signals) process.on(signal, forward)
  child.on('error', error => {
    console.error(`cannot run ${node}: ${error.message}`)
    process.exit(2)
  })
  child.on('exit', (code, signal) => {
    for (const s of signals) process.removeListener(s, forward)
    if (signal === null) process.exit(code ?? 1)
    process.kill(process.pid, signal)
    // If the signal does not kill this process, exit with the code that a shell would report for it.
    setTimeout(() => process.exit(128 + (constants.signals[signal] ?? 0)), 100)
  })
}

/** Whether `relaunch` started this process. */
export function isRelaunched() {
  return process.env[MARK] === String(process.ppid)
}

/**
 * Kills this process as soon as its relauncher dies. The user sees only the relauncher's process id, so killing that process must stop
 * the program too. The program that `relaunch` starts calls this.
 */
export function dieWithRelauncher() {
  if (!isRelaunched() || process.channel === undefined) return
  process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
  process.channel.unref()
}
