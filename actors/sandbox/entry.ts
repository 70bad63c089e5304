/**
 * The entry point of a sandbox process. The node starts it under Node's permission model and communicates with it over a pipe.
 * `assets.ts` bundles it with its imports, so that the process needs no access to the rest of the package.
 */

import { type OnReadOpts, Socket } from 'node:net'
import process from 'node:process'
import { format } from 'node:util'
import { Peer } from '../../system/ipc/index.ts'
import { beforeLargeCopies } from '../payload.ts'
import { type ActorProcess, CALL_LIMITS, type ProcessInit } from '../process/index.ts'
import { ArrayMemory } from './array-memory.ts'
import type { LogRequest } from './checks.ts'
import { denialExplainer } from './denials.ts'
import { framedPort } from './frames.ts'
import { harden } from './harden.ts'
import { Hosted } from './hosted.ts'
import type { SandboxInit, SandboxNode } from './messages.ts'
import { showSourceLines } from './source-lines.ts'
import { oneAtATime, reportYields } from './yielding.ts'

const end = harden()
const arrayMemory = new ArrayMemory()
beforeLargeCopies((bytes, what) => arrayMemory.reserveCopy(bytes, what))
// With one buffer for all reads, a large argument leaves no garbage that would count toward the memory limit.
const onread: OnReadOpts = { buffer: new Uint8Array(256 * 1024), callback: (bytes, buffer) => pipe.emit('data', buffer.subarray(0, bytes)) }
const pipe = new Socket({ fd: 3, readable: true, writable: true, onread })
if (process.argv[2] !== 'network') process.permission.drop('net')
pipe.on('error', end)
pipe.on('close', end)
const { promise: hosted, resolve, reject } = Promise.withResolvers<Hosted>()
// load() reports a failure itself and exits.
hosted.catch(() => {})
// Requests from the node, which may carry whole states, have no size limit here because the node enforces its own.
const limits = { ...CALL_LIMITS, bytes: Number.POSITIVE_INFINITY }
const port = framedPort(pipe, end, bytes => arrayMemory.reserveIncoming(bytes))
const peer = new Peer<SandboxNode, ActorProcess>(
  oneAtATime(port, pipe),
  { calls: { call: async ({ method, argument }) => (await hosted).serve(method, argument) }, notices: { init: load } },
  limits
)

async function load({ argument }: ProcessInit): Promise<void> {
  const { bundle, memory, env, names } = argument as SandboxInit
  arrayMemory.limit = memory
  // It has taken effect, and is not meant for the actor's child processes.
  delete process.env['GLIBC_TUNABLES']
  Object.assign(process.env, env)
  const explain = denialExplainer(names)
  process.on('uncaughtExceptionMonitor', explain)
  showSourceLines(bundle)
  try {
    const module = (await import(bundle)) as Record<string, unknown>
    const actors = new Hosted(module, peer, explain)
    const writer =
      (level: LogRequest['level']) =>
      (first: unknown, ...more: unknown[]) => {
        for (const value of [first, ...more]) explain(value)
        actors.log(level, format(first, ...more))
      }
    Object.assign(console, {
      debug: writer('debug'),
      log: writer('info'),
      info: writer('info'),
      warn: writer('warn'),
      error: writer('error')
    })
    // One actor's unhandled rejection must not end the other actors in this process.
    process.on('unhandledRejection', error => console.error('unhandled rejection:', error))
    reportYields(() => peer.notify('yielded', undefined))
    resolve(actors)
    peer.notify('ready', undefined)
  } catch (error) {
    explain(error)
    reject(error)
    process.stderr.write(`Error: ${error instanceof Error ? error.message.split('\n')[0] : error}\n`, () => process.exit(1))
  }
}
