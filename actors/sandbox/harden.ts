import module from 'node:module'
import os from 'node:os'
import process from 'node:process'
import sqlite from 'node:sqlite'
import v8 from 'node:v8'

/**
 * Disables what Node's permission model leaves open as of Node 26: signalling other processes or changing their priority, writing
 * databases and diagnostic reports outside the scratch folder, and setting V8 flags. It also disables `execve`, changes of the user and
 * groups, V8's snapshots, and addons unless they are granted. Call it before any actor code is loaded.
 *
 * @returns a function that kills this process immediately
 */
export function harden(): () => never {
  const { pid } = process
  const kill = process.kill.bind(process)
  const end = (): never => {
    kill(pid, 'SIGKILL')
    throw new Error('ended')
  }
  for (const name of ['kill', '_kill', '_debugProcess', '_debugEnd', 'execve', 'report']) deny(process, name, `process.${name}`)
  if (!process.execArgv.includes('--allow-addons')) deny(process, 'dlopen', 'addons: the policy grants it none', 'Addon')
  for (const name of ['setuid', 'setgid', 'seteuid', 'setegid', 'setgroups', 'initgroups']) deny(process, name, `process.${name}`)
  deny(os, 'setPriority', 'os.setPriority')
  for (const name of ['setFlagsFromString', 'startupSnapshot', 'setHeapSnapshotNearHeapLimit', 'setHeapProfileNearHeapLimit'])
    deny(v8, name, `v8.${name}`)
  for (const name of Object.keys(sqlite)) deny(sqlite, name, `node:sqlite's ${name}`)
  module.syncBuiltinESMExports()
  return end
}

/** @param permission - the name in Node's permission model of the grant that would allow the function, if there is one */
function deny(target: object, name: string, what: string, permission?: string): void {
  if (!(name in target)) return
  const refuse = () => {
    throw Object.assign(new Error(`a deployed actor has no ${what}`), { code: 'ERR_ACCESS_DENIED', ...(permission && { permission }) })
  }
  Object.defineProperty(target, name, { value: refuse, writable: false, configurable: false, enumerable: true })
}
