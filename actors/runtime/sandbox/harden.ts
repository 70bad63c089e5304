import module from 'node:module'
import type { Socket } from 'node:net'
import os from 'node:os'
import process from 'node:process'
import v8 from 'node:v8'

/**
 * Takes away what Node's permission model leaves open (tried on Node 26): signals to other processes, priorities of other processes,
 * databases and diagnostic reports outside of the scratch folder, and V8's own switches. To be called before any code of an actor is loaded.
 *
 * @returns what ends this process at once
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
  const sqlite = process.getBuiltinModule('node:sqlite') as unknown as Record<string, unknown> | undefined
  for (const name of ['DatabaseSync', 'backup', 'Session']) if (sqlite !== undefined) deny(sqlite, name, `node:sqlite's ${name}`)
  module.syncBuiltinESMExports()
  return end
}

/**
 * Takes away sockets that have a path, such as Docker's: the permission model of Node 22 and 24 knows of no network, and a network
 * namespace confines none of them.
 *
 * @param pipe - any socket of that kind: all share the prototype of its handle
 */
export function withoutSockets(pipe: Socket): void {
  const { _handle: handle } = pipe as unknown as { _handle: object }
  const prototype = Object.getPrototypeOf(handle)
  for (const name of ['connect', 'bind', 'listen']) deny(prototype, name, 'sockets: the policy grants it no network', 'Net')
}

/** @param permission - the name in Node's permission model of the grant that allows it, if there is one */
function deny(target: object, name: string, what: string, permission?: string): void {
  if (!(name in target)) return
  const refuse = () => {
    throw Object.assign(new Error(`a deployed actor has no ${what}`), { code: 'ERR_ACCESS_DENIED', ...(permission && { permission }) })
  }
  Object.defineProperty(target, name, { value: refuse, writable: false, configurable: false, enumerable: true })
}
